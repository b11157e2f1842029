// The views of current work: running, stuck and waiting calls, dead letters, and the totals of each method.

const chosenActors = ({actor}) => actor ? [actor] : byUrgency(classes()).slice(0, 2 * LISTED).map(each => each.Name)
const otherActors = query => !query.actor && classes().length > 2 * LISTED ? note(`This covers ${2 * LISTED} of ${number(classes().length)} actors. Choose any other one above.`) : null

// -- running calls ---------------------------------------------------------------------------------------------------

async function cancelMessage(body) {
  const {outcome} = JSON.parse(await get("cancel-message", {method: "POST", body, signal: AbortSignal.timeout(30000)}))
  return {removed: "The message is cancelled. It had begun no step or ask.", requested: "The call was asked to stop. A running step finishes first, so the call may still succeed.",
    too_late: "Nothing was cancelled: the call has ended, has a stored failure, or refuses to be cancelled.", unknown: "Nothing was cancelled: the message no longer waits."}[outcome]
}

const cancelButton = (actor, key, message, method) => action("Cancel", "cancel-message", {actor, key, message}, `Cancel ${method ?? "the message"} of ${key ?? actor}?`)

async function signalMessage(body) {
  const request = JSON.parse(body), value = prompt(escaped(`The value of the signal ${oneLine(request.signal)} for ${oneLine(request.key ?? request.actor)}, as JSON:`), "true")
  if (value == null) return "Nothing was sent."
  try { JSON.parse(value) } catch { throw Object.assign(new Error('Nothing was sent: the value is not JSON. Give a value such as true, 7 or "text".'), {status: 400}) }
  const data = btoa(Array.from(new TextEncoder().encode(value), byte => String.fromCharCode(byte)).join(""))
  const {outcome} = JSON.parse(await get("signal-message", {method: "POST", body: JSON.stringify({...request, data}), signal: AbortSignal.timeout(30000)}))
  return {stored: "The signal is stored.", unknown: "Nothing was stored: the message no longer waits.",
    conflict: "Nothing was stored: the call already has another value of this signal.", too_late: "Nothing was stored: the call has ended."}[outcome]
}

const signalButton = (actor, key, message, wait) => wait.kind === "wait_for" && message ? action("Signal", "signal-message", {actor, key, message, signal: wait.name}) : null
const waitText = wait => [{sleep: "sleeps in ", step: "waits for the task of the step "}[wait.kind] ?? "waits for the signal ", make("b", null, oneLine(wait.name))]
const waitTimes = ({since, until}, time) => joined([`since ${instant(since)} (${ago(Math.max(0, time - since))})`,
  until == null || until > 1e11 ? "without an end" : `until ${instant(until)} (in ${ago(Math.max(0, until - time))})`])

function givingUp({givesUp, needsRetry}, time) {
  if (!givesUp || needsRetry) return null
  const {at, attemptsLeft} = givesUp
  const limits = [at != null && `at ${instant(at)} (in ${ago(Math.max(0, at - time))})`, attemptsLeft != null && `after ${plural(attemptsLeft, "more attempt")}`].filter(Boolean)
  return limits.length ? `gives up ${limits.join(" or ")}` : "never gives up by itself"
}

function openCall(actor, call, {time, canCancel}, isGrouped) {
  const {key} = call, last = call.attempts.findLast(attempt => attempt.time)
  const state = call.node ? `${call.waits?.length ? "in its process" : "running"} on ${call.node}` : call.away && !call.reason ? "waits outside any process" : call.needsRetry ? "no further attempt until you retry it" : call.retryAt ? `next attempt at ${instant(call.retryAt)}` : "waits for its turn"
  const steps = (call.steps ?? []).map(step => stepRow({...step, outcome: step.outcome ?? step.failure ?? (step.error ? "failed" : step.condition !== "stored" ? step.condition : step.actor ? "answered" : "succeeded"),
    seconds: ["running", "waiting"].includes(step.condition) && step.began ? Math.max(0, time - step.began) : step.seconds}))
  return make("li", {"data-id": JSON.stringify([actor, key, call.message])},
    make("span", null, key && `${actor} `, make("b", null, keyLink(actor, key)), " ", call.message && code(oneLine(callText(call)))),
    make("span.actions", {"data-id": "actions"}, call.reason && action("Retry", "retry-actor", {actor, key}),
      canCancel && call.message && !call.cancel ? make("span", {"data-id": "cancel"}, cancelButton(actor, key, call.message, call.method)) : null),
    make("small", null, joined([`for ${ago(Math.max(0, time - call.since))}`, last && `last attempt (number ${last.number}) ended at ${instant(last.time)}`, state, givingUp(call, time),
      call.waiting > 1 && `${plural(call.waiting - 1, "message")} behind it`, call.unlistedSteps && `${plural(call.unlistedSteps, "step")} not listed`,
      !call.steps && "its steps are not listed", !canCancel && "cancelling needs a process of 0.12.0"])),
    call.cancel && make("span.warn", null, call.cancel === "removed" ? "It is cancelled, and will not run." : "A cancel is pending. A running step finishes first, so the call may still succeed."),
    (call.waits ?? []).map(wait => make("p.wait", null, make("span", null, "It ", waitText(wait), make("small", null, waitTimes(wait, time))), signalButton(actor, key, call.message, wait))),
    isGrouped ? null : call.reason && make("span.bad", null, call.reason), call.findings.map(text => make("span.warn", null, text)),
    timeline(steps.map(step => call.reason?.includes(step.error) ? {...step, error: null} : step)), folded("Traceback", call.traceback))
}

VIEWS.set("running", {
  isLive: true,
  forAll: true,
  title: () => "Running and stuck calls",
  fields: () => actorChoice(["", "all"]),
  async load(query) {
    const pages = await Promise.all(chosenActors(query).map(async actor => ({actor, ...await read("actor-calls", {actor, limit: query.actor ? 50 : LISTED})})))
    await Promise.all(chosenActors(query).map(countErrors))
    const calls = pages.flatMap(page => page.calls.map(call => ({...call, actor: page.actor, page}))).sort((a, b) => a.since - b.since)
    const idle = classes().filter(actor => actor.Waiting && pages.some(page => page.actor === actor.Name && !page.calls.length) && holdsUp(actor))
    return [errorSummary(chosenActors(query), LISTED).map(line => make("p.warn", null, line)),
      note(calls.length ? "The most frequent error is first, and then the oldest call." : "No call is running or stuck now."), actorTrouble(idle).filter(Boolean).map(line => note(line)),
      classes().filter(actor => actor.OpenWaits && pages.some(page => page.actor === actor.Name)).map(actor => note(`${actor.Name} has `, waitsLink(actor), ".")),
      cardsByError("calls", calls, (call, isGrouped) => openCall(call.actor, call, call.page, isGrouped), "call"),
      pages.filter(page => page.more).map(({actor, sampled}) => note(link("running", {actor}, actor), ` has more calls${sampled ? ", and some may be older" : ""}. `,
        link("keys", {actor, stuck: true}, "List all its stuck keys"), ".")), otherActors(query)]
  },
})

const waitsLink = actor => link("waits", {actor: actor.Name}, plural(actor.OpenWaits, "open wait"))

const WAIT_ORDERS = new Map(Object.entries({newest: (a, b) => b.since - a.since, until: (a, b) => (a.until ?? 1e12) - (b.until ?? 1e12),
  key: (a, b) => (a.key ?? "").localeCompare(b.key ?? "", "en", {numeric: true})}))

// The node has the waits in no useful order, so the page reads them all.
async function scanWaits({actor, after}, mine) {
  const began = performance.now(), waits = []
  if (began < mine.due) return mine.waits
  for (let requests = 1; ; requests++) {
    const asked = performance.now(), page = await read("actor-waits", {actor, after, limit: 1000})
    waits.push(...page.waits)
    after = page.next
    if (!after || requests === SEARCH_REQUESTS || mine !== route) return Object.assign(mine, {due: nextScan(began), waits: {...page, waits}}).waits
    await breathe(asked)
  }
}

VIEWS.set("waits", {
  isLive: true,
  tab: "running",
  title: ({actor}) => `Waiting calls of ${actor}`,
  fields: () => [actorChoice(), textField("contains", "Contains", "key, method or name"),
    choice("sort", "First", [["", "longest wait"], ["newest", "newest wait"], ["until", "next to end"], ["key", "by key"]])],
  async load(query, mine) {
    const {actor, contains = "", sort} = query, page = await scanWaits(query, mine), from = Math.max(0, parseInt(query.from) || 0)
    const found = page.waits.filter(wait => hasText(contains, wait.key, wait.method, wait.name)).sort(WAIT_ORDERS.get(sort) ?? ((a, b) => a.since - b.since))
    const card = wait => make("li", {"data-id": JSON.stringify([wait.key, wait.kind, wait.name, wait.since])},
      make("span", null, make("b", null, keyLink(actor, wait.key)), " ", code(oneLine(wait.method ?? "on_receive")), " ", waitText(wait)),
      make("span.actions", null, signalButton(actor, wait.key, wait.message, wait), wait.message && cancelButton(actor, wait.key, wait.message, wait.method)),
      make("small", null, waitTimes(wait, page.time)))
    return [note(page.total ? `${plural(page.total, "wait is", "waits are")} open.` : "No call sleeps, or waits for a signal or a task."),
      contains ? note(`${number(found.length)} of ${plural(page.waits.length, "searched wait")} matched.`) : null,
      page.next || query.after ? make("p.warn", null, `The search and the order cover only ${number(page.waits.length)} of them.`) : null,
      make("ul.cards", {"data-id": "waits"}, found.slice(from, from + PAGE).map(card)),
      links(from + PAGE < found.length && link("waits", {...query, from: from + PAGE}, "Further waits"), page.next && link("waits", {...query, from: null, after: page.next}, "Search further"))]
  },
})

VIEWS.set("letters", {
  isLive: true,
  tab: "running",
  title: ({actor}) => `Dead letters of ${actor}`,
  async load({actor, after}) {
    const page = await read("actor-letters", {actor, after, limit: PAGE})
    return [note(`${plural(page.total, "letter is", "letters are")} open.`), letterCards("letters", actor, page.letters),
      links(page.next && link("letters", {actor, after: page.next}, "Later letters"), link("history", {actor, outcome: "letter"}, "Their attempts and steps"))]
  },
})

// -- methods ---------------------------------------------------------------------------------------------------------

const methodSamples = new Map()

// Returns the samples of a method. Each has the rates of about the ten seconds before it.
function measureMethod(actor, method, time) {
  const id = JSON.stringify([actor, method.method]), earlier = (methodSamples.get(id) ?? []).filter(each => each.calls <= method.calls && each.time < time && each.time > time - 300)
  const base = earlier.find(each => each.time > time - 11) ?? earlier.at(-1), rate = field => base && (method[field] - base[field]) / (time - base.time)
  methodSamples.set(id, [...earlier, {...method, time, rate: rate("calls"), errorRate: rate("failed")}].slice(-SAMPLES))
  return methodSamples.get(id)
}

// The heights are logarithmic, so that one slow call shows beside a million quick ones.
function histogram(buckets, bounds) {
  const most = Math.log(1 + Math.max(...buckets)), label = buckets.map((count, at) => count && `${number(count)} over ${duration(bounds[at - 1] ?? 0)}`).filter(Boolean).join(", ")
  return make("svg", {viewBox: `0 0 ${buckets.length} 1`, preserveAspectRatio: "none", role: "img", "aria-label": label}, make("path.track", {d: `M0 1h${buckets.length}`}),
    make("path.bars", {d: buckets.map((count, at) => count ? `M${at} 1v-${Math.max(.12, Math.log(1 + count) / most).toFixed(2)}h.85V1z` : "").join("")}))
}

function methodItem(actor, method, {time, bounds}) {
  const samples = measureMethod(actor, method, time), now = samples.at(-1), rates = samples.map(each => each.rate), {buckets} = method
  const query = {actor, method: method.method === "(other)" ? null : method.method}, perSecond = rate => `${rate.toLocaleString("en", {maximumSignificantDigits: 2})}/s`
  const slowest = buckets.map((count, at) => count && at).filter(Boolean).slice(-2).map(at => make("small", null,
    link("history", {...query, minDuration: `${bounds[at - 1]}s`}, `${number(buckets.slice(at).reduce((a, b) => a + b))} over ${duration(bounds[at - 1])}`)))
  return make("li", {"data-id": method.method},
    make("span", null, make("b", null, link("history", query, method.method)), make("small", null, plural(method.calls, "attempt"))),
    make("span", null, now.rate == null ? "measuring…" : now.rate ? perSecond(now.rate) : make("span.soft", null, "idle"), rates.some(Boolean) ? chart(rates, Math.max(...rates.filter(Boolean)), `Rate of ${method.method}`) : null),
    make("span", null, method.failed ? make("span.bad", null, link("history", {...query, hadError: true}, plural(method.failed, "error"))) : make("span.soft", null, "no errors"),
      make("small", null, joined([now.errorRate && `${perSecond(now.errorRate)} now`, method.refused && link("history", {...query, outcome: "failed"}, `${number(method.refused)} refused`)]))),
    make("span", null, `mean ${duration(method.seconds / method.calls)}`, histogram(buckets, bounds)), make("span", null, slowest))
}

async function methodsOf(actor, mine) {
  const page = await read("actor-methods", {actor}), used = page.methods.filter(method => method.calls)
  // A lost attempt raises no error, and a warning ends after a while. So only the history knows of all such calls.
  const suspects = mine.isReader ? null : await read("actor-history", {actor, suspect: true, limit: 1}).catch(error => { mine.isReader = error.status === 403 })
  const trouble = [...troubleOf(actor, () => true),
    suspects?.records.length && [link("history", {actor, suspect: true}, "Calls may have repeated an effect"), `, the latest at ${instant(suspects.records[0].time)}.`]]
  return section(actor, actor, trouble.filter(Boolean).map(line => make("p.warn", null, line)),
    used.length ? make("ul.methods", {"data-id": "methods"}, used.map(method => methodItem(actor, method, page))) : note("No call has ended yet."),
    links(link("running", {actor}, "Running calls"), link("history", {actor}, "Past calls"), link("history", {actor, outcome: "replaced"}, "Replaced states"), isNamed(actor) ? link("key", {actor}, "State") : link("keys", {actor}, "Keys")))
}

VIEWS.set("methods", {
  isLive: true,
  forAll: true,
  title: () => "Methods",
  fields: () => actorChoice(["", "all"]),
  load: async (query, mine) => [note("Rates are current, and the other figures count all ended attempts. The bars show their durations, from under 1 ms to over 10 min."),
    await Promise.all(chosenActors(query).map(actor => methodsOf(actor, mine))), otherActors(query)],
})
