// The views of finished calls: a list with filters, and one call with its timeline.

const OUTCOMES = ["succeeded", "failed", "letter", "skipped", "cancelled", "unfinished", "unknown", "replaced", "imported", "deleted"]
const toneOf = outcome => ["succeeded", "sent", "answered", "signalled"].includes(outcome) ? "good" : ["failed", "letter", "lost", "timed out", "gave up", "unfit"].includes(outcome) ? "bad" : "warn"
const callText = call => call.kind === "operator" ? "An operator's change" : `${call.method ?? "on_receive"}(${cutText(call.arguments) ?? "…"})`
const effectsKnown = record => record.hasValues && record.changedRows != null

const historyIsOff = actor => note(`${actor} keeps no history, apart from calls that may have repeated an effect. To record all calls, register its class with `,
  code('history="7d"'), ". That stores their arguments and states. Without it, see the ", link("running", {actor}, "running and stuck calls"), " and the ", link("letters", {actor}, "dead letters"), ".")

// Gives each record the state `before` it, if that is known. The records must be consecutive changes of one key, the latest first.
async function addEarlierStates(actor, records) {
  if (!records.length) return
  const {key, id} = records.at(-1), earlier = await read("actor-history", {actor, key, after: id, changed: true, limit: PAGE})
  let state = null
  for (const record of [...records, ...earlier.records].reverse()) {
    record.before = state
    if (record.outcome !== "unfinished") state = record.deletedKey || !effectsKnown(record) ? null : record.state ?? state
  }
}

function changesOf(record) {
  const {state, before} = record
  if (record.deletedKey) return ["deleted the key"]
  const fields = !state ? [] : before && !before.cut && !state.cut ? differences(before.text, state.text) : [code(`state → ${oneLine(cutText(state))}`)]
  return [...fields.slice(0, 6), fields.length > 6 && plural(fields.length - 6, "more field"), record.changedRows && `${plural(record.changedRows, "row")} changed`,
    ...record.timers.map(({name, change}) => `${change} the timer ${oneLine(name)}`)].filter(Boolean)
}

// Each row has a `name`, an `outcome` and `notes`. With `began`, it gets a bar of its `seconds`. An error that an earlier row has is named by that row's `label`.
function timeline(rows) {
  const errorOf = row => {
    const first = rows.find(each => each.error === row.error), before = row.outcome === "succeeded" ? "earlier: " : null
    return first === row ? make("span.bad", null, before, row.error) : [before, `same error as ${first.label}`]
  }
  const timed = rows.filter(row => row.began), start = Math.min(...timed.map(row => row.began))
  const length = Math.max(.001, ...timed.map(row => row.began + (row.seconds ?? 0) - start)), share = seconds => (100 * seconds / length).toFixed(2)
  const bar = row => make("svg", {viewBox: "0 0 100 2", preserveAspectRatio: "none", role: "img", "aria-label": `began after ${duration(row.began - start)}`},
    make("path.track", {d: "M0 1h100"}), make(`path.span.${row.tone ?? toneOf(row.outcome)}`, {d: `M${share(row.began - start)} 1h${share(row.seconds ?? 0)}`}))
  return !rows.length ? null : make("ol.timeline", {"data-id": "timeline"}, rows.map(row => make("li", null, make("span", null, row.name), row.began ? bar(row) : make("i"),
    make("span.number", null, joined([row.outcome !== "succeeded" && make(`span.${row.textTone ?? toneOf(row.outcome)}`, null, row.outcome), row.seconds != null && duration(row.seconds)])),
    make("small", null, joined([...row.notes ?? [], row.error && errorOf(row)], " · ")))))
}

const attemptRow = attempt => ({...attempt, label: `attempt ${attempt.number}`, name: make("span.soft", null, `Attempt ${attempt.number}${attempt.node ? ` on ${attempt.node}` : ""}`),
  began: attempt.time && attempt.time - attempt.seconds, tone: attempt.outcome === "succeeded" ? "soft" : null,
  notes: [attempt.outcome === "lost" && "Its process has ended, or has lost its turn."]})

const isTimed = step => ["sleep", "wait_for"].includes(step.kind)

// A timeout is a normal end of a sleep or a wait_for, and a signal or a cancel has no record at its receiver.
function waitRow(step) {
  const tone = isTimed(step) && ["timed out", "stopped", "waiting"].includes(step.outcome) ? "soft" : null
  return {...step, tone, textTone: tone, name: [`${step.kind} `, make("b", null, oneLine(step.name ?? "")), step.actor && ` to ${step.actor}`],
    notes: [step.result && code(`→ ${cutText(step.result)}`), step.began && step.seconds != null && step.outcome !== "waiting" && `until ${instant(step.began + step.seconds)}`]}
}

function stepRow(given) {
  const step = {...given, label: `${given.kind} ${oneLine(given.name ?? "")}`}
  if (isTimed(step) || ["signal", "cancel"].includes(step.kind)) return waitRow(step)
  const callee = `${step.actor}${step.erased ? " (erased key)" : step.key ? ` ${oneLine(step.key)}` : ""}: ${step.name ?? "on_receive"}`
  const name = !step.actor ? make("b", null, oneLine(step.name ?? "")) : step.erased ? callee : step.link ? link("call", step.link, callee) : link("key", {actor: step.actor, key: step.key}, callee)
  return {...step, name: [`${step.kind} `, name], notes: [step.result && step.result.text !== "null" && code(`→ ${cutText(step.result)}`),
    step.starts > 1 && make("span.warn", null, `began ${step.starts} times`), step.earlier && "from an earlier attempt"]}
}

function senderOf({kind, name, key, erased, link: query}) {
  if (kind !== "actor") return joined([kind, name], " ")
  const text = joined([name, erased ? "(erased key)" : key && oneLine(key)], " ")
  return erased ? text : query ? link("call", query, text) : link("key", {actor: name, key}, text)
}

const lastError = record => record.error ?? [...record.attempts, ...record.steps].findLast(each => each.error)?.error

// The time since a message has arrived includes its mailbox, its pauses and its waits. It appears if it differs from the time of the attempts.
function outcomeWithTimes({outcome, attempts, unlistedAttempts, arrived, time}) {
  const name = make(`span.${toneOf(outcome)}`, null, outcome === "letter" ? "dead letter" : outcome), ran = total(attempts, "seconds")
  const first = attempts.find(each => each.time), whole = time - (arrived ?? first?.time - first?.seconds)
  if (!attempts.length) return name
  return whole - ran >= .5 ? [name, ` after ${duration(whole)}`, make("small", null, `ran ${unlistedAttempts ? "over " : ""}${duration(ran)}`)] : [name, `, ${duration(ran)}`]
}

function recordItem(actor, record, {withKey, isOpen} = {}, above) {
  const {key, attempts, steps} = record, tries = attempts.length + record.unlistedAttempts, changes = changesOf(record)
  const error = lastError(record), isRepeat = above && error === lastError(above)
  const slowest = steps.filter(step => !isTimed(step)).reduce((a, b) => b.seconds > a.seconds ? b : a, {seconds: .5})
  const remarks = [tries > 1 && `${tries} attempts`, slowest.kind && `${slowest.name} took ${duration(slowest.seconds)}`].filter(Boolean)
  const summary = make("summary", null, make("time", null, instant(record.time)),
    make("span.what", null, withKey && key ? [make("b", null, keyLink(actor, key)), " "] : null, code(oneLine(callText(record))),
      record.reply && record.reply.text !== "null" && record.reply.bytes <= 40 ? make("code.soft", null, ` → ${oneLine(record.reply.text)}`) : null,
      make("small", null, joined(changes, " · ")),
      make("small", null, joined([remarks.length && make("span.warn", null, oneLine(remarks.join(", "))), error && make("span.bad", null, record.error ? null : "after ", isRepeat ? "the same error as above" : oneLine(error))], " · ")),
      record.findings.map(text => make("small.warn", null, `Check its effects: ${text}`))),
    make("span.number", null, outcomeWithTimes(record)))
  const body = make("div", null, timeline([...attempts.map(attemptRow), ...steps.map(stepRow).sort((a, b) => a.began - b.began)]),
    definitions([["Not listed", (record.unlistedAttempts || record.unlistedSteps) && `${plural(record.unlistedAttempts, "attempt")}, ${plural(record.unlistedSteps, "step")}`],
      ["Sent by", [senderOf(record.sender), record.arrived && `, at ${instant(record.arrived)}`]],
      ["Message id", record.messageId && link("history", {actor, messageId: record.messageId}, record.messageId)], ["Trace", record.traceId && code(record.traceId)],
      ["Arguments", callText(record).length > 300 && code(cutText(record.arguments))], ["Reply", record.reply && code(cutText(record.reply))], ["Error", !attempts.some(each => each.error === record.error) && record.error],
      ["State before", (record.state || record.deletedKey) && record.before && code(cutText(record.before))],
      ["State after", record.deletedKey ? "deleted" : record.state ? code(cutText(record.state)) : effectsKnown(record) ? "unchanged" : "not recorded"]]),
    folded("Traceback", record.traceback),
    links(link("call", {actor, record: record.id}, "Link to this call"), link("history", {actor, key, until: (record.time + .001).toFixed(3)}, "Calls up to this one")))
  return make("li", {"data-id": record.id}, make("details", isOpen ? {open: ""} : null, summary, body))
}

const recordList = (actor, records, options) => make("ol.records", {"data-id": "records"}, records.map((record, at) => recordItem(actor, record, options, records[at - 1])))

// The page shows local times, so it takes them too. The node understands ages, and times with a zone.
function timeOf(text = "") {
  const date = /^\d\d?:\d\d(:\d\d)?$/.test(text) ? `${new Date().toDateString()} ${text}` : /^\d{4}-\d\d-\d\d$/.test(text) ? `${text}T00:00` : /^\d{4}-/.test(text) ? text : ""
  return Date.parse(date) / 1000 || text
}

function searchHistory(query, mine) {
  let cutValues = 0
  return search(mine, query.after, async (after, limit) => {
    const page = await read("actor-history", {...query, since: timeOf(query.since), until: timeOf(query.until), after, limit})
    cutValues += page.cutValues
    return {...page, cutValues, found: page.records}
  }, found => recordList(query.actor, found, {withKey: true}))
}

// A message that is missing from the history may still wait.
async function waitingMatches({actor, key, contains, messageId, after}) {
  if (after || !(messageId || contains)) return null
  const {calls, more, sampled} = await read("actor-calls", {actor, key, contains: messageId || contains, limit: LISTED})
  return make("div", {"data-id": "waiting"}, calls.map(call => make("p.warn", null, "A message with this text is still in the mailbox of ", keyLink(actor, call.key),
    call.reason ? `, which is stuck: ${oneLine(call.reason)}` : ".")),
    more ? note("Further mailboxes have such a message.") : sampled ? note("Too many messages wait to search them all. Give a key to search its mailbox.") : null)
}

VIEWS.set("history", {
  title: ({actor}) => ["Past calls", actor && ` of ${actor}`],
  fields: () => [actorChoice(), textField("key", "Key"), textField("method", "Method"), choice("outcome", "Outcome", [["", "any"], ...OUTCOMES.map(each => [each, each])]),
    textField("minDuration", "Ran at least", "e.g. 500ms"), textField("messageId", "Message id"), textField("contains", "Contains", "value, step or error"),
    textField("since", "Since", "e.g. 2h or 14:30"), textField("until", "Until", "e.g. 2026-03-01"),
    make("div", null, checkbox("suspect", "May have repeated an effect"), checkbox("warned", "Raised a warning"),
      checkbox("hadError", "Had an error"), checkbox("changed", "Changed state or rows"), checkbox("oldestFirst", "Oldest first"))],
  async load(query, mine) {
    query.contains &&= query.contains.trim()
    const {actor} = query, waiting = await waitingMatches(query), page = await searchHistory(query, mine)
    const hasNoGaps = Object.keys(query).every(name => ["actor", "key", "after", "since", "until", "changed", "oldestFirst"].includes(name))
    if (hasNoGaps && (query.key || isNamed(actor))) await addEarlierStates(actor, query.oldestFirst === "true" ? [...page.found].reverse() : page.found)
    const extent = page.next ? `up to the call of ${instant(parseInt(page.next) / 1000)}` : `in ${query.after ? "the rest of " : ""}the history, which keeps calls for up to ${ago(page.history)}`
    const stuck = troubleOf(actor, problem => ["stuck_keys", "hung_keys", "retrying", "hung"].includes(problem))
    return [waiting, stuck.map(line => make("p.warn", null, line, " A call appears here once it has ended.")),
      page.history ? note(`${plural(page.found.length, "call")} found ${extent}.`) : historyIsOff(actor),
      page.cutValues ? make("p.warn", null, `${plural(page.cutValues, "searched value was", "searched values were")} cut, so the text may be in the rest. A history keeps 1,024 bytes of a value.`) : null,
      recordList(actor, page.found, {withKey: true}),
      links(page.next && link("history", {...query, after: page.next}, "Search further"), link("running", {actor}, "Calls that have not ended"))]
  },
})

VIEWS.set("call", {
  tab: "history",
  title: ({actor}) => `A call of ${actor}`,
  async load(query, mine) {
    const {actor, key} = query, page = await searchHistory(query, mine)
    for (const record of page.found) await addEarlierStates(actor, [record])
    if (page.found.length) return recordList(actor, page.found, {withKey: true, isOpen: true})
    return [page.history ? note("No record of this call was found. It may not have ended yet, or its record has expired or was erased.") : historyIsOff(actor),
      links(page.next && link("call", {...query, after: page.next}, "Search further"), (key || isNamed(actor)) && keyLink(actor, key))]
  },
})
