// Groups stuck keys, calls and letters by their error's class and step, since the texts often differ by an id.

const causeOf = reason => reason.match(/^[A-Za-z_]\w*(?=:|$)/)?.[0] ?? reason
const faultText = ({cause, step, steps}) => `${oneLine(cause)}${steps ? ` in ${number(steps)} steps, such as ${oneLine(step)}` : step ? ` in the step ${oneLine(step)}` : ""}`
const largestFirst = groups => [...groups].sort((a, b) => b.count - a.count)
const errorCounts = new Map()
const MOST_STEPS = 3

// The name of a step may contain an id or a round, which would split an outage into single keys. So many steps with one cause count together.
const joinSteps = groups => [...Map.groupBy(largestFirst(groups), group => JSON.stringify([group.cause, !group.step])).values()].flatMap(same => same.length <= MOST_STEPS ? same
  : {...same[0], steps: same.length, count: total(same, "count"), keys: same.slice(0, LISTED).flatMap(group => group.keys).slice(0, LISTED)})

// Adds up the pages of an actor's stuck keys. The first count of many pages appears while it grows.
async function addUpErrors(actor, state) {
  const groups = new Map(), isFirst = !state.groups
  let after
  do {
    const began = performance.now(), page = await read("actor-errors", {actor, after})
    for (const group of page.groups) {
      const id = JSON.stringify([group.cause, group.step]), known = groups.get(id) ?? {count: 0, keys: []}
      groups.set(id, {...group, actor, count: known.count + group.count, keys: [...known.keys, ...group.keys].slice(0, LISTED)})
    }
    after = page.next
    if (isFirst || !after) Object.assign(state, {groups: largestFirst(joinSteps(groups.values())), isPartial: Boolean(after)})
    if (after) await breathe(began)
  } while (after)
}

// Counts again, unless that would take over a tenth of the time. A long count continues after this has returned.
async function countErrors(actor) {
  if (!classes().some(each => each.Name === actor && each.StuckKeys)) return void errorCounts.delete(actor)
  const state = errorCounts.get(actor) ?? {due: 0}, began = performance.now()
  errorCounts.set(actor, state)
  if (!state.counting && began >= state.due) state.counting = addUpErrors(actor, state).finally(() => Object.assign(state, {counting: null, due: nextScan(began)}))
  await Promise.race([state.counting, new Promise(resume => setTimeout(resume, EVERY / 2))])
}

const errorGroups = names => largestFirst(classes().filter(actor => actor.StuckKeys && names.includes(actor.Name)).flatMap(actor => errorCounts.get(actor.Name)?.groups ?? []))
const keyCount = ({actor, count}) => `${errorCounts.get(actor)?.isPartial ? "At least " : ""}${plural(count, "key")}`

function errorSummary(names, most) {
  const groups = errorGroups(names), others = groups.slice(most)
  return [...groups.slice(0, most).map(group => [make("b", null, keyCount(group)), ` of ${group.actor}: ${faultText(group)}`]),
    others.length && `${plural(total(others, "count"), "more key has", "more keys have")} other errors.`].filter(Boolean)
}

// `card(item, isGrouped)` leaves out the error if it is the one above the group.
function groupCard(id, heading, members, card) {
  const texts = members.map(briefReason), usual = texts.find(text => texts.filter(each => each === text).length > 1)
  return make("li.group", {"data-id": `error ${id}`}, make("b", null, heading), usual && make("p.bad", null, usual),
    make("ul.cards", null, members.map((item, at) => card(item, texts[at] === usual))))
}

// Lists the cards of one page, the largest group first. Items with a `failedStep` are calls, whose stuck keys have been counted.
function cardsByError(id, items, card, noun) {
  const countOf = ({actor, reason, failedStep}) => reason && errorGroups([actor]).find(group => group.cause === causeOf(reason) && (group.step === failedStep || group.steps && failedStep))
  const groups = Map.groupBy(items, item => item.reason ? JSON.stringify([item.actor, causeOf(item.reason), countOf(item)?.step ?? item.failedStep]) : item)
  const sized = [...groups].map(([name, members]) => {
    const {reason, failedStep: step} = members[0], cause = reason && causeOf(reason), counted = countOf(members[0]) || undefined
    return {name, members, cause, step, counted, count: Math.max(members.length, counted?.count ?? 0)}
  })
  return make("ul.cards", {"data-id": id}, largestFirst(sized).map(group => group.count < 2 ? card(group.members[0], false)
    : groupCard(group.name, `${group.counted ? keyCount(group.counted) : plural(group.count, `listed ${noun}`)}: ${faultText(group.counted ?? group)}`, group.members, card)))
}

// Each of the largest groups shows at least one key. Keys that hang have no error, and come last.
function stuckCards(actor, rows, count, command) {
  const groups = errorGroups([actor]).slice(0, LISTED), hung = rows.filter(row => !row.reason), card = (row, isGrouped) => keyCard(actor, row, isGrouped)
  let shown = 0
  const cards = groups.map((group, at) => {
    const keys = group.keys.slice(0, LISTED - shown - (groups.length - 1 - at))
    shown += keys.length
    return groupCard(faultText(group), `${keyCount(group)}: ${faultText(group)}`, keys, card)
  })
  return [make("ul.cards", {"data-id": "cards"}, cards, hung.map(row => card(row, false))), rest(count - shown - hung.length, command)]
}
