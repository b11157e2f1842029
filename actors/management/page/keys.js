// The views of stored data: a search for keys, one key, and its rows.

const SCANNED_KEYS = 500  // by one request

// Takes "status=paid, customer=Doe, Jane", or JSON for labels that this form can't express. Returns JSON.
function labelsJson(text = "") {
  if (!text.trim() || text.trim().startsWith("{")) return text.trim()
  const pairs = text.split(/,(?=[^,=]*=)/).map(part => part.match(/^([^=]*)=(.*)$/s)?.slice(1).map(each => each.trim()))
  if (!pairs.every(Boolean) || new Map(pairs).size < pairs.length)
    throw Object.assign(new Error("Give each label once, with its value, such as status=paid, customer=ada."), {status: 400})
  return JSON.stringify(Object.fromEntries(pairs))
}

const labelLinks = (actor, labels = {}) => Object.entries(labels).map(([name, value]) => {
  const text = `${name}=${value}`, isPlain = [name, value].every(part => part === part.trim() && !/[={]/.test(part)) && !name.includes(",")
  return link("keys", {actor, labels: isPlain ? text : JSON.stringify({[name]: value})}, oneLine(text))
})

function keyItem(actor, key, isGrouped) {
  const facts = [...labelLinks(actor, key.labels), key.rowCount && plural(key.rowCount, "row"), key.timerCount && plural(key.timerCount, "timer"), key.waiting && `${number(key.waiting)} waiting`]
  return make("li", null, make("span", null, make("b", null, keyLink(actor, key.key)), " ", key.data && code(oneLine(decoded(key.data)))), make("small", null, joined(facts)),
    key.reason && !isGrouped ? make("span.bad", null, brief(key.reason)) : null)
}

const keyList = (actor, keys) => cardsByError("keys", keys, (key, isGrouped) => keyItem(actor, key, isGrouped), "key")

VIEWS.set("keys", {
  title: ({actor}) => ["Keys", actor && ` of ${actor}`],
  fields: () => [actorChoice(), textField("prefix", "Key, or its beginning"), textField("labels", "Labels", "e.g. status=paid"), textField("where", "State", "e.g. balance < 0"), checkbox("stuck", "Only stuck keys")],
  async load(query, mine) {
    const {actor, prefix, stuck, where = ""} = query, matches = condition(where), labels = labelsJson(query.labels)
    if (isNamed(actor)) return note("This actor has no keys. See the state and the calls of ", keyLink(actor), ".")
    let seen = 0, lacking = 0
    if (stuck) await countErrors(actor)
    const page = await search(mine, query.after, async (after, most) => {
      const {keys, next} = await read("actor-keys", {actor, prefix, labels, stuck, after, whole: true, knowsRows: true, knowsShown: true, limit: where ? SCANNED_KEYS : most}), found = []
      for (const key of keys) {
        if (found.length === most) return {found, next: found.at(-1).key}
        const verdict = matches(key)
        seen++
        if (verdict) found.push(key)
        else if (verdict === null) lacking++
      }
      return {found, next}
    }, found => keyList(actor, found))
    return [stuck && errorSummary([actor], LISTED).map(line => make("p.warn", null, line)), where ? note(`${number(page.found.length)} of ${plural(seen, "searched key")} matched.`, lacking ? ` The field is missing in ${number(lacking)}.` : null)
      : note("To search the states, give any text, or a comparison such as ", code("balance < 0"), ", ", code("paid != billed"), " or ", code("$rows > 100"), "."),
      seen ? keyList(actor, page.found) : note("No key was found."),
      links(page.next && link("keys", {...query, after: page.next}, "Search further"),
        prefix && !seen && link("keys", {...query, prefix: null, where: prefix}, "Search all keys and states for this text"),
        prefix && !page.found.some(key => key.key === prefix) && link("key", {actor, key: prefix}, `Past calls of the key ${oneLine(prefix)}`))]
  },
})

const messageText = message => oneLine(`${message.method ?? message.class ?? "on_receive"}(${message.cancelled ? "…" : message.arguments?.map(each => `${each.name}=${valueOf(each)}`).join(", ") ?? decoded(message.data)})`)
const rowList = (page, shorten) => [page.lost ? make("p.bad", null, "Damage on a disk has destroyed some of these rows.") : null,
  definitions(page.items.map(row => [code(oneLine(JSON.stringify(row.id))), code(shorten(decoded(row.data)))]))]

function timerList({timers, nextTimer}) {
  const due = timer => timer.inMailbox ? "in the mailbox" : timer.due > 1e11 ? "never due" : `due at ${instant(timer.due)}`
  const soonest = [...timers].sort((a, b) => a.due - b.due).slice(0, PAGE)
  return [definitions(soonest.map(timer => [oneLine(timer.name), joined([code(messageText(timer)), due(timer), timer.every && `every ${duration(timer.every)}`, timer.cron && `${timer.cron} ${timer.tz}`])])),
    nextTimer || timers.length > PAGE ? note("For the other timers, see ", code("coterie actors show"), ".") : null]
}

function mailbox(actor, key, shown, open) {
  const later = shown.messages.slice(0, PAGE).filter(message => message.id !== open.calls[0]?.message)
  return [make("ul.cards", null, open.calls.map(call => openCall(actor, call, open)), later.map(message => make("li", {"data-id": message.id}, code(messageText(message)),
    make("span.actions", null, open.canCancel && !message.cancelled ? cancelButton(actor, key, message.id, message.method) : null),
    make("small", null, `${message.cancelled ? "cancelled" : message.ask ? "ask" : "tell"}, arrived at ${instant(message.time)}`)))),
    rest(shown.waiting - Math.min(PAGE, shown.messages.length), "coterie actors show")]
}

async function pastCalls(actor, key, mine) {
  const page = await read("actor-history", {actor, key, limit: PAGE})
  await addEarlierStates(actor, page.records)
  // New calls must not push out the one that the user is reading.
  const isHeld = mine.past && page.next && document.querySelector(".records :is([open], :focus)")
  const {records, next, history} = mine.past = isHeld ? mine.past : page
  return [!history ? historyIsOff(actor) : records.length ? null : note(`No call is recorded. The history keeps calls for up to ${ago(history)}.`), recordList(actor, records),
    links(next && link("history", {actor, key, after: next}, "Earlier calls"), records.length && link("history", {actor, key, changed: true}, "Only changes"),
      records[0]?.id !== page.records[0]?.id && link("history", {actor, key}, "Newer calls have ended"))]
}

VIEWS.set("key", {
  isLive: true,
  tab: "keys",
  title: ({actor, key}) => key ? [make("span.soft", null, `${actor} / `), oneLine(key)] : actor,
  async load({actor, key}, mine) {
    const [shown, open, past] = await Promise.all([read("actor-key", {actor, key}), read("actor-calls", {actor, key}), pastCalls(actor, key, mine)])
    const rows = (shown.rows ?? []).map(page => [make("p", null, link("rows", {actor, key, rows: page.name}, page.name), make("span.soft", null, `, ${plural(page.count, "row")}`)), rowList(page, oneLine)])
    return [section("state", "State", shown.data == null ? note(shown.lost ? "Damage on a disk has destroyed it." : "None is stored.") : block(indented(decoded(shown.data))),
      shown.paused ? make("p.warn", null, "The actor is paused.") : null),
      shown.shown || shown.labels ? section("shown", "Shown", shown.shown && block(indented(decoded(shown.shown.data))), links(...labelLinks(actor, shown.labels))) : null,
      shown.waiting || open.calls.length ? section("mailbox", "Mailbox", mailbox(actor, key, shown, open)) : null,
      rows.length ? section("rows", "Rows", rows) : null, shown.timers.length ? section("timers", "Timers", timerList(shown)) : null, section("past", "Past calls", past)]
  },
})

VIEWS.set("rows", {
  tab: "keys",
  title: ({actor, key, rows}) => [make("span.soft", null, `${actor} / `, keyLink(actor, key), " / "), rows],
  async load(query) {
    const page = await read("actor-rows", {...query, reverse: true})
    return [note(`${plural(page.count, "row")}, the highest id first.`), rowList(page, text => text), links(page.next && link("rows", {...query, before: page.next}, "Further rows"))]
  },
})
