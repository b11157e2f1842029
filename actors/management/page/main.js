// Polls the node, carries out the buttons' actions, and starts the page.

// `coterie ui` prints an address with a token. Returns whether this is one.
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token")
  if (!token) return false
  sessionStorage.setItem("token", token)
  sessionStorage.setItem("printed", "yes")
  history.replaceState(null, "", location.pathname)
  return true
}

async function get(path, options) {
  const token = sessionStorage.getItem("token")
  const unanswered = error => { throw Object.assign(new Error(error.message), {isUnanswered: true}) }
  const answer = await fetch(path, {headers: token ? {Authorization: `Bearer ${token}`} : {}, cache: "no-store", signal: AbortSignal.timeout(8000), ...options}).catch(unanswered)
  const text = await answer.text().catch(unanswered)
  if (answer.ok) return text
  let reason = text
  try { reason = JSON.parse(text).error } catch {}
  throw Object.assign(new Error(reason), {status: answer.status})
}

// Nothing waits for this, because without a quorum the answers take long.
async function fetchTasks(status) {
  const queues = status.Tasks ?? [], turn = latest.asked = (latest.asked ?? 0) + 1
  if (!queues.some(queue => queue.Failed && queue.Name === latest.failedName)) latest.failedName = ""
  for (const part of ["running-part", "failed-part"]) $(part).className = status.LeaderID ? "" : "old"
  if (!queues.length || !status.LeaderID) return
  const page = query => get(`tasks?${new URLSearchParams({limit: LISTED, ...query})}`).then(JSON.parse)
  try {
    const [running, failed] = await Promise.all([page({state: "running"}),
      total(queues, "Failed") ? page({state: "failed", newest: true, ...latest.failedName && {name: latest.failedName}}) : {tasks: []}])
    if (turn < latest.answered) return
    Object.assign(latest, {answered: turn, running: running.tasks, failed: failed.tasks, hidden: running.hidden, operates: running.hidden === false})
    for (const id of latest.details.keys()) if (!failed.tasks.some(task => task.id === id)) latest.details.delete(id)
    showWork()
  } catch {
    for (const part of ["running-part", "failed-part"]) $(part).className = "old"
  }
}

async function fetchRepairs(part) {
  const {name} = part, section = $(`${part.id}-part`)
  if (!latest.status.LeaderID) return void (section.className = "old")
  if (!name || part.denied) return
  const turn = part.asked = (part.asked ?? 0) + 1
  try {
    const page = JSON.parse(await get(`${part.path}?${new URLSearchParams({actor: name, limit: LISTED, ...part.query})}`), exact)
    if (part.id === "stuck") await Promise.all([name, ...mostStuck()].map(countErrors))
    if (name !== part.name || turn < part.answered) return
    Object.assign(part, {answered: turn, rows: page[part.field]})
    section.className = ""
  } catch (error) {
    if (error.status === 403) Object.assign(part, {denied: true, rows: null})
    else section.className = "old"
  }
  showRepairs(latest.status)
}

const LETTER_IS_CLOSED = "This letter is already requeued or dismissed."

async function dismissLetter(body) {
  const {count} = JSON.parse(await get("dismiss-letters", {method: "POST", body, signal: AbortSignal.timeout(30000)}))
  return count ? "1 letter dismissed." : LETTER_IS_CLOSED
}

// Retries or requeues in steps. Returns what has happened, in words.
async function repair(verb, body) {
  const sums = {retried: 0, requeued: 0, outdated: 0, refused: 0}
  let notice = ""
  for (let isFirst = true; ; isFirst = false) {
    const answer = JSON.parse(await get(verb, {method: "POST", body: JSON.stringify(body), signal: AbortSignal.timeout(30000)}))
    for (const field in sums) sums[field] += answer[field] ?? 0
    notice = answer.notice || notice
    const text = [verb === "retry-actor" ? `${plural(sums.retried, "key")} retried` : `${plural(sums.requeued, "letter")} requeued`,
      sums.outdated && `${number(sums.outdated)} closed as outdated`, sums.refused && `${number(sums.refused)} refused`].filter(Boolean).join(", ")
    if (body.key && !sums.retried) return "Nothing was retried: the call is running, or has ended."
    if (body.through === body.after + 1 && isFirst && !Object.values(sums).some(Boolean)) return LETTER_IS_CLOSED
    if (!answer.next) return `${text}${notice && `: ${notice}`}.`
    say(`${text} so far…`)
    body = {...body, after: answer.next, through: answer.through}  // `through` leaves out the letters that fail again meanwhile
  }
}

async function toggleDetails(id) {
  if (latest.details.delete(id)) return
  const task = JSON.parse(await get(`task?${new URLSearchParams({id})}`), exact)
  const lines = (task.arguments ?? []).map(each => `${each.name} = ${valueOf(each)}`)
  const cut = text => text.length > 4000 ? `${text.slice(0, 4000)}… (see coterie tasks show)` : text
  latest.details.set(id, [cut(lines.join("\n")) || "No arguments.", task.traceback].filter(Boolean).join("\n\n"))
}

// Returns what has happened, in words.
async function change(verb, body) {
  const queues = latest.status.Tasks.filter(queue => body.all || queue.Name === body.name)
  // Tasks may arrive or fail as fast as we change them, so stop after as many as there are now.
  const present = verb === "cancel" ? total(queues, "Waiting") + total(queues, "Delayed") : total(queues, "Failed")
  let count = 0, answer
  do {
    answer = JSON.parse(await get(`${verb}-tasks`, {method: "POST", body: JSON.stringify(body), signal: AbortSignal.timeout(30000)}))
    count += answer.count
  } while (answer.more && count < present)
  const done = {retry: "retried", cancel: "cancelled", delete: "deleted", pause: "paused", resume: "resumed"}[verb]
  if (verb === "pause" || verb === "resume") return `${body.name} is ${done}.`
  if (!body.id) return `${plural(count, itemOf(queues))} ${done}.`
  if (!count && verb === "cancel" && isCelery(latest.running?.find(task => task.id === body.id)?.queue)) return `${body.id} will not be delivered again.`
  return count ? `${body.id} is ${done}.` : verb === "cancel" ? `${body.id} was asked to stop, if it still ran.` : `${body.id} has changed meanwhile, and was not ${done}.`
}

function say(text, refused) {
  $("outcome").className = refused ? "refused" : ""
  update($("outcome"), text)
  clearTimeout(latest.saying)
  latest.saying = setTimeout(() => update($("outcome")), refused ? 20000 : 6000)
}

async function act({verb, body, question}) {
  if (latest.busy || (question && !confirm(escaped(question).replaceAll("\n", "\\n")))) return
  latest.busy = true
  showWork()
  try {
    if (verb === "details") await toggleDetails(JSON.parse(body).id)
    else if (verb === "cancel-message") say(await cancelMessage(body))
    else if (verb === "signal-message") say(await signalMessage(body))
    else if (verb === "dismiss-letters") say(await dismissLetter(body))
    else if (REPAIRS.some(part => part.verb === verb)) say(await repair(verb, JSON.parse(body)))
    else say(await change(verb, JSON.parse(body)))
  } catch (error) {
    say(error.status ? error.message : `${error.isUnanswered ? "The node did not answer" : `This page has failed: ${error}`}. The request may have taken effect.`, true)
  }
  latest.busy = false
  for (const scan of [route, ...errorCounts.values()]) scan.due = 0
  showWork()
  tick()
}

async function refresh() {
  const status = JSON.parse(await get("status")), now = Date.now() / 1000
  const events = (await get("events?follow=false")).split("\n").filter(Boolean).map(JSON.parse)
  const letters = JSON.stringify([status.DeadLetters, total(status.Actors ?? [], "DeadLetters")])
  if (letters !== latest.letters || now - latest.lettersAt > 30) {
    latest.page = await get("dead-letters?limit=5").then(JSON.parse, () => null)  // needs a higher role than the rest
    latest.letters = letters
    latest.lettersAt = now
  }
  status.Members ??= []
  latest.status = status
  const verdict = latest.verdict = judge(status)
  showVerdict(verdict.level, verdict.headline, verdict.meaning)
  showQuorum(verdict)
  showLeader(status, events)
  showTrouble(status, verdict.headline)
  $("warnings-part").hidden = !verdict.warnings.length
  update($("warnings"), verdict.warnings.map(each => make("li", null, make("span.dot.warn", {"aria-hidden": "true"}), each.text, warningLinks(each))))
  $("notices-part").hidden = !status.Notices?.length
  update($("notices"), (status.Notices ?? []).map(text => make("li", null, text)))
  showMembers(status)
  measureTopics(status, now)
  showTopics(status)
  latest.times = [...(latest.times ?? []), now].slice(-SAMPLES)
  measure("Commits", status)
  measure("Syncs", status)
  showLatency(status)
  showChecks(status)
  measureTasks(status, now)
  showWork()
  if (!route.view) {
    fetchTasks(status)
    REPAIRS.forEach(fetchRepairs)
  }
  measureCalls(status.Actors ?? [], now)
  showActors(status.Actors ?? [])
  showJobs(status)
  showStores(status.Stores || [])
  showAge(status)
  showCache(status.Cache)
  showArchive(status.Archive)
  showBroadcasts(status.Broadcasts || [])
  $("locks-part").className = status.LeaderID ? "" : "old"
  if (status.LeaderID) get("locks").then(text => showLocks(JSON.parse(text).locks), () => {})  // without a quorum, the answer takes long
  showLetters(latest.page, status)
  showEvents(events)
  latest.at = now
  update($("where"), make("b", null, "coterie"), ` at ${location.host}`)
  update($("updated"), `as of ${clock(now)}`)
  $("login").hidden = true
  $("logout").hidden = !sessionStorage.getItem("token") || Boolean(sessionStorage.getItem("printed"))
  document.body.className = ""
  showRoute()
}

function failed(error) {
  if (!error.status) console.error(error)
  document.body.className = "stale"
  $("verdict").hidden = false
  update($("quorum"))
  update($("leader"))
  update($("trouble"))
  update($("causes"))
  if (error.status === 401) {
    const sent = sessionStorage.getItem("token")
    sessionStorage.removeItem("token")
    for (const part of ["data", "view", "nav"]) $(part).hidden = true
    route = currentRoute()  // the next token may have another role
    showVerdict("warn", sent ? "This token is not valid" : "This node asks for a token", "Enter a token with the role read, or operate to change tasks. Or run coterie ui, with --data on the node's host, or with your --token-file.")
    if ($("login").hidden) { $("login").hidden = false; $("token").focus() }
  } else if (error.status) showVerdict("bad", "The node refuses to answer", error.message)
  else if (!error.isUnanswered) showVerdict("bad", "This page has failed", `${error}. The data below may be old. Reload the page, or run coterie status.`)
  else showVerdict("bad", `${location.host} does not answer`, latest.at ? `Trying again. The data below is from ${clock(latest.at)}.` : "Trying again. Other nodes of the cluster have the same page.")
}

let running = false
async function tick() {
  if (running) return
  running = true
  const began = performance.now()
  if (!document.hidden && $("login").hidden) try { await refresh() } catch (error) { failed(error) }
  running = false
  clearTimeout(latest.timer)
  latest.timer = setTimeout(tick, Math.min(Math.max(EVERY, 20 * (performance.now() - began)), 10000))  // a status with many topics is expensive
}

function useNewToken() {
  errorCounts.clear()
  for (const part of REPAIRS) Object.assign(part, {denied: false, rows: null})
  $("login").hidden = true
  route = currentRoute()
  tick()
}

$("login").onsubmit = event => {
  event.preventDefault()
  sessionStorage.setItem("token", $("token").value.trim())
  $("token").value = ""
  useNewToken()
}
$("logout").onclick = () => { sessionStorage.removeItem("token"); location.reload() }
$("all-tasks").onclick = () => { latest.allTasks = !latest.allTasks; showWork() }
$("failed-name").onchange = () => { latest.failedName = $("failed-name").value; latest.failed = []; showWork(); fetchTasks(latest.status) }
for (const part of REPAIRS) $(`${part.id}-name`).onchange = event => { Object.assign(part, {name: event.target.value, rows: null}); showWork(); fetchRepairs(part) }
window.onhashchange = () => takeToken() ? useNewToken() : navigate()
// The second click of a double click could hit the button of the next item, which has moved up meanwhile.
document.querySelector("main").onclick = event => { if (event.target.dataset?.verb && event.detail < 2) act({...event.target.dataset}) }
document.onvisibilitychange = tick
takeToken()
route = currentRoute()
tick()
