// The first view: the health of the cluster, and a summary of its work.

// -- what the status means -------------------------------------------------------------------------------------------

const answers = member => !member.silent

const LONG_WAIT = 300  // seconds, as for the warnings in the status

// Celery has queues of messages, where coterie has functions with tasks.
const isCelery = queue => queue.startsWith("celery:"), ofCelery = queue => isCelery(queue.Queue)
const itemOf = queues => queues.length && queues.every(ofCelery) ? "message" : "task"
const wording = (queues, own, celery, both) => !queues.some(ofCelery) ? own : queues.every(ofCelery) ? celery : both
const namesOf = queues => wording(queues, "functions", "queues", "functions and queues")

// Why the tasks of a queue don't start, or null.
function obstacle(queue) {
  if (!queue.Waiting) return null
  if (!queue.Workers && !queue.Paused) return queue.Frozen ? "its process doesn't answer" : ofCelery(queue) ? "no worker consumes it" : "no process runs it"
  if (queue.Oldest < LONG_WAIT) return null
  return queue.Paused ? "paused" : ofCelery(queue) ? "all workers are busy" : queue.Running < queue.Slots && queue.Held !== 0 ? "held back by a key" : "all slots are busy"
}

// What is wrong with an actor, by the kind of its warning.
const ACTOR_PROBLEMS = {
  failed: () => "can't start", stopped: () => "has stopped", retrying: () => "keeps failing on a message", hung: () => "hangs",
  absent: () => "has no process", blocked: () => "is blocked", full: () => "refuses senders", gap: () => "has missed records",
  stuck_keys: actor => `has ${plural(actor.StuckKeys, "stuck key")}`, hung_keys: () => "has a key that hangs",
  behind: actor => `is ${ago(actor.OldestWait)} behind`, late: actor => `has timers that are ${ago(actor.TimerDelay)} late`,
  asking: actor => `${actor.Keys == null ? "waits" : "has a key that waits"} for ${actor.WaitsFor[0]}`,
  letters: actor => `has ${plural(actor.DeadLetters, "dead letter")}`,
  paused: () => "is paused", overloaded: () => "is overloaded", missing_method: () => "has timers for a missing method",
  large: () => "has a state near its limit", dropped: () => "has dropped a tell", unused: () => "has a message whose effects need a check",
  many_rows: () => "has rows near their budget", rows_full: () => "refuses new rows",
}
const holdsUp = actor => actor.Problems.some(problem => !["gap", "letters", "large", "many_rows", "dropped", "unused", "missing_method"].includes(problem))

// The status of a go-cluster node has no records of warnings, no voters, and none of the features.
function judge(status) {
  for (const member of status.Members)
    member.silent = member.Suffrage === "voter" ? status.Silent.includes(member.ID) : !["alive", "suspect"].includes(member.State ?? "alive")
  const voters = status.Members.filter(member => member.Suffrage === "voter")
  const silent = voters.filter(member => !answers(member)).map(member => member.ID)
  const living = voters.length - silent.length, needed = Math.floor(voters.length / 2) + 1
  const spare = status.MayFail ?? 0
  const told = silent.length || !status.LeaderID ? ["no_quorum", "no_leader", "voters_silent"] : []
  const warnings = (status.Warnings ?? []).map((text, index) => ({text, ...status.WarningRecords?.[index]})).filter(each => !told.includes(each.Code))
  const may = spare ? `It survives the loss of ${word(spare)}${silent.length ? " more" : ""} node${spare === 1 ? "" : "s"}.`
    : voters.length === 1 ? "It has one voter, so it stops when that node fails." : "One more failure stops all writes."
  const stuck = (status.Tasks ?? []).filter(obstacle), actors = (status.Actors ?? []).filter(holdsUp)
  const is = (level, headline, meaning) => ({level, headline, meaning, warnings, voters, needed, stuck: [...actors, ...stuck]})
  if (!voters.length) return is("warn", "This node is in no cluster yet", "It has not joined a quorum.")
  if (living < needed)
    return is("bad", "No quorum: writes are stopped", `${living} of ${voters.length} voters ${living === 1 ? "answers" : "answer"}, and ${needed} are needed. Start ${silent.length > 1 ? silent.slice(0, -1).join(", ") + " or " + silent.at(-1) : silent[0]}. If their data is lost for good, use "coterie recover", as in the runbook "A lost quorum".`)
  if (!status.LeaderID) return is("warn", "The voters are electing a leader", "Writes wait until it is known.")
  if (!status.Healthy) return is("bad", "The cluster refuses writes", "The warnings below say why, and what to do.")
  if (silent.length) return is("warn", `${list(silent)} ${silent.length === 1 ? "does" : "do"} not answer`, `The cluster still accepts writes. ${may}`)
  if (actors.length && actors.every(actor => actor.Condition === "paused"))
    return is("warn", actors.length === 1 ? `The actor ${actors[0].Name} is paused` : `${actors.length} actors are paused`, `The cluster itself works. ${may}`)
  if (actors.length) return is("warn", `Messages of ${actors.length === 1 ? actors[0].Name : `${word(actors.length)} actors`} are stuck`, `The cluster itself works. ${may}`)
  if (stuck.length) return is("warn", `${stuck.every(ofCelery) ? "Messages" : "Tasks"} of ${stuck.length === 1 ? stuck[0].Name : `${word(stuck.length)} ${namesOf(stuck)}`} are stuck`, `The cluster itself works. ${may}`)
  const count = warnings.reduce((sum, each) => sum + (each.StandsFor ?? 1), 0), failed = (status.Tasks ?? []).filter(queue => queue.Failed)
  if (failed.length && warnings.every(each => each.Code === "tasks_failed")) {
    const tasks = failed.reduce((sum, queue) => sum + queue.Failed, 0), of = failed.length === 1 ? "" : ` of ${number(failed.length)} ${namesOf(failed)}`
    return is("warn", `${plural(tasks, itemOf(failed))}${of} ${tasks === 1 ? "has" : "have"} failed`, `The cluster itself works. ${may}`)
  }
  if (count) return is("warn", `The cluster works, with ${count === 1 ? "a warning" : word(count) + " warnings"}`, may)
  return is("good", "The cluster is healthy", may)
}

// `led`: whether an earlier event has named a leader.
function describe(event, led) {
  const record = `record ${number(event.seq ?? 0)} of ${event.topic}`
  switch (event.event) {
    case "LeaderChanged": return event.leaderId ? `${event.leaderId} leads in term ${event.term}` : null
    case "ElectionStart": return led ? "The leader was lost, and an election began" : null
    case "MemberJoin": return `${event.memberId} joined`
    case "MemberLeave": return `${event.memberId} left`
    case "MemberFailed": return `${event.memberId} stopped answering`
    case "DeadLettered": return `${event.node} gave up on ${record}`
    case "ReplicationGap": return `This node never got records ${event.firstMissing} to ${event.lastMissing} of ${event.topic || "an unknown topic"}`
  }
  return null
}

// -- the parts of the page -------------------------------------------------------------------------------------------

const latest = {topics: new Map(), queues: new Map(), calls: new Map(), details: new Map(), failedName: "", operates: false, busy: false}

function showVerdict(level, headline, meaning) {
  const colour = {good: "#17804d", warn: "#d98300", bad: "#d6333a"}[level]
  const drawing = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><circle cx="4" cy="4" r="3.5" fill="${colour}"/></svg>`
  $("icon").href = "data:image/svg+xml," + encodeURIComponent(drawing)
  if (!route.view) document.title = `${escaped(headline)} – ${location.host}`
  $("headline").className = level === "bad" ? "bad" : ""
  update($("headline"), headline)
  update($("meaning"), meaning)
}

// Without a quorum, a node can't see that a process has ended.
const isStale = () => latest.status.StaleFor != null

function showAge(status) {
  for (const part of ["actors", "tasks", "jobs", "stores"]) {
    $(`${part}-part`).className = isStale() ? "old" : ""
    update($(`h-${part}`), $(`h-${part}`).firstChild.data, isStale() ? make("small", null, ` at least ${ago(Math.floor(status.StaleFor))} old`) : null)
  }
}

function showQuorum({voters, needed, stuck}) {
  const sorted = [...voters].sort((a, b) => answers(b) - answers(a))
  const dots = sorted.map(voter => answers(voter) ? make(stuck.length ? "i.warn" : "i.good") : make("i.off.bad"))
  if (voters.length > 1) dots.splice(needed, 0, make("hr"))
  update($("quorum"), dots, voters.length > 1 ? make("span", null, `${needed} of ${voters.length} voters needed`) : null)
}

function showMembers(status) {
  const rows = status.Members.map(member => {
    const leads = member.ID === status.LeaderID, behind = Math.max(0, status.LastIndex - member.MatchIndex)
    const role = leads ? "leader" : {voter: "voter", learner: "learner"}[member.Suffrage] ?? "not in the quorum"
    const heard = member.LastContact > 5 ? ` for ${ago(member.LastContact)}` : ""
    const state = !answers(member) ? make("span.bad", null, `no answer${heard}`) : member.State === "suspect" ? make("span.warn", null, "answers late") : "answers"
    const lag = leads ? "" : member.MatchIndex == null ? make("span.soft", null, "unknown") : behind ? plural(behind, "entry", "entries") : make("span.soft", null, "none")
    return [[make(`span.dot.${answers(member) ? "good" : "off.bad"}`, {"aria-hidden": "true"}), make("b", null, member.ID)], role, state,
      make("code.soft", null, member.Meta?.mgmt ?? member.RaftAddr ?? ""), lag]
  })
  table($("members"), [["Name", ""], ["Role", ""], ["State", ""], ["Management address", ".wide"], ["Lag", ".number"]], rows)
}

// Not those of coterie itself, such as `coterie.state`.
const topicsOf = status => (status.Topics ?? []).filter(topic => !topic.Topic.startsWith("coterie."))

function measureTopics(status, now) {
  for (const topic of topicsOf(status)) {
    const before = latest.topics.get(topic.Topic) ?? {rates: [], seen: []}
    before.seen = [...before.seen.slice(-4), [now, topic.Seq]]
    const [since, seq] = before.seen[0]
    before.rates = [...before.rates, now > since ? Math.max(0, (topic.Seq - seq) / (now - since)) : null].slice(-SAMPLES)
    latest.topics.set(topic.Topic, before)
  }
}

function showTopics(status) {
  const topics = topicsOf(status), rate = topic => latest.topics.get(topic.Topic).rates.at(-1) ?? 0
  if (!topics.length) return update($("topics"), make("p.soft", null, "Nothing has been published yet."))
  let shown = topics
  if (topics.length > TOPICS && !latest.all) {  // choose rarely, so that the rows don't jump
    if (!latest.chosen || latest.chosen < Date.now() - 30000 || latest.Commits?.length < 5) {
      latest.busiest = new Set([...topics].sort((a, b) => rate(b) - rate(a)).slice(0, TOPICS).map(topic => topic.Topic))
      latest.chosen = Date.now()
    }
    shown = topics.filter(topic => latest.busiest.has(topic.Topic))
  }
  const rows = shown.slice(0, ROWS).map(topic => {
    const rates = latest.topics.get(topic.Topic).rates, most = Math.max(1, ...rates), now = rate(topic)
    const speed = now >= 10 ? `${number(now)}/s` : now >= .05 ? `${now.toFixed(1)}/s` : make("span.soft", null, "idle")
    const failing = (status.Failing ?? []).find(row => row.Topic === topic.Topic)
    const [slowest, seq] = Object.entries(topic.Acked ?? {}).reduce((a, b) => b[1] < a[1] ? b : a, ["", Infinity])
    const handler = failing ? make("span.bad", null, `${failing.Node} fails on record ${number(failing.Seq)}`)
      : !slowest ? make("span.soft", null, "unknown") : seq >= topic.Seq ? make("span.soft", null, "all up to date") : `${slowest}, ${number(topic.Seq - seq)} behind`
    return [make("b", null, topic.Topic), rates.some(Boolean) ? chart(rates, most, `Rate of ${topic.Topic}, at most ${number(most)} records per second`) : null, speed, number(topic.Seq), handler]
  })
  const content = make("table", {"aria-labelledby": "h-topics"})
  table(content, [["Name", ""], ["Trend", ".spark.wide"], ["Rate", ".number"], ["Records", ".number.wide"], ["Slowest handler", ""]], rows)
  update($("topics"), content)
  $("more").hidden = topics.length <= TOPICS
  $("more").onclick = () => { latest.all = !latest.all; showTopics(status) }
  update($("more"), latest.all ? "Show only the busiest topics" : topics.length > ROWS ? `Show the first ${ROWS} of ${number(topics.length)} topics` : `Show all ${topics.length} topics`)
}

function measure(kind, status) {
  const before = latest[`last${kind}`], now = {...status[kind], by: status.AnsweredBy}
  latest[`last${kind}`] = now
  const mean = before && before.by === now.by && now.Count > before.Count ? (now.Seconds - before.Seconds) / (now.Count - before.Count) : null
  latest[kind] = [...(latest[kind] ?? []), mean].slice(-SAMPLES)
}

function showLatency(status) {
  const one = (kind, title) => {
    const values = latest[kind], last = values.slice(-5).findLast(value => value != null), most = Math.max(.001, ...values)
    return make("figure", null,
      make("figcaption", null, make("span", null, title), make("b", null, last == null ? "–" : milliseconds(last))),
      last == null ? null : make("div.chart", null, chart(values, most, `${title}, at most ${milliseconds(most)}`)),
      make("small", null, last == null ? "Nothing is being written." : `At most ${milliseconds(most)} in the last ${ago(latest.times.at(-1) - latest.times[0])}.`))
  }
  update($("latency"), one("Commits", "Commit by a quorum"), one("Syncs", `Write to the disk of ${status.AnsweredBy}`))
}

function showChecks(status) {
  const checks = Object.entries(status.LastChecks ?? {}).map(([node, time]) => `${node} (${moment(time)})`)
  update($("checked"), checks.length ? `Files last checked for damage: ${list(checks)}. ` : "")
}

// A click reads the request from the attributes, since `update` gives an element to another row.
function action(label, verb, body, question) {
  const attributes = {type: "button", "data-verb": verb, "data-body": JSON.stringify(body), "aria-label": `${label}: ${body.id ?? body.name ?? body.key ?? body.through ?? body.actor ?? `all ${namesOf(latest.status.Tasks)}`}`}
  return make("button.act", {...attributes, ...question && {"data-question": question}, ...latest.busy && !route.view && {disabled: ""}}, label)
}

const actions = (...buttons) => make("span.actions", null, latest.operates ? buttons : [])

function measureTasks(status, now) {
  for (const queue of status.Tasks ?? []) {
    const {open = [], seen = []} = latest.queues.get(queue.Name) ?? {}
    latest.queues.set(queue.Name, {open: [...open, queue.Waiting + queue.Running].slice(-SAMPLES), seen: [...seen.slice(-14), [now, queue.Succeeded]]})
  }
}

function showTasks(status) {
  const queues = status.Tasks ?? [], soft = text => make("span.soft", null, text), count = value => value ? number(value) : soft("0")
  $("tasks-part").hidden = !queues.length
  const urgency = queue => obstacle(queue) || queue.Overdue || queue.Frozen ? 4 : queue.Paused ? 3 : latest.queues.get(queue.Name).open.some(Boolean) ? 2 : queue.Failed ? 1 : 0
  const shown = queues.length > QUEUES && !latest.allTasks ? [...queues].sort((a, b) => urgency(b) - urgency(a)).slice(0, QUEUES) : queues
  const row = queue => {
    const held = ofCelery(queue) ? "unacknowledged" : "running"
    const {open, seen} = latest.queues.get(queue.Name), most = Math.max(1, ...open), [since, before] = seen[0], [now] = seen.at(-1)
    const rate = now > since ? (queue.Succeeded - before) / (now - since) : 0, why = obstacle(queue)
    const state = isStale() ? soft("unknown") : why ? make("span.bad", null, why) : queue.Overdue || queue.Frozen ? make("span.bad", null, `${number(queue.Overdue + queue.Frozen)} past the timeout`) : queue.Paused ? make("span.warn", null, "paused")
      : rate > 0 ? `${rate >= 10 ? number(rate) : rate.toFixed(rate < .1 ? 2 : 1)}/s ${ofCelery(queue) ? "acknowledged" : "succeed"}` : queue.Running ? ofCelery(queue) ? "delivered" : "running" : queue.Waiting ? "waiting" : soft("idle")
    const facts = [plural(queue.Workers, "worker"), !ofCelery(queue) && queueOf(queue.Queue), queue.Delayed && `${number(queue.Delayed)} delayed`,
      queue.Expired && `${number(queue.Expired)} expired`, queue.Priority && `next: priority ${queue.Priority}`].filter(Boolean).join(", ")
    const name = {name: queue.Name}, unstarted = queue.Waiting + queue.Delayed
    const buttons = actions(unstarted ? action("Cancel", "cancel", name, `Cancel all waiting and delayed ${itemOf([queue])}s of ${queue.Name}? There are ${number(unstarted)} now.`) : null,
      queue.Paused ? action("Resume", "resume", name) : action("Pause", "pause", name))
    return [[make("b", null, queue.Name), make("small", null, facts)], open.some(Boolean) ? chart(open, most, `Waiting and ${held} ${itemOf([queue])}s of ${queue.Name}, at most ${number(most)}`) : null,
      count(queue.Waiting), queue.Oldest == null ? soft("–") : ago(queue.Oldest), count(queue.Running), queue.Failed ? make("span.bad", null, number(queue.Failed)) : soft("0"), state, buttons]
  }
  const part = (members, name, held, failed) => {
    const content = make("table", {"aria-labelledby": "h-tasks"})
    table(content, [[name, ""], ["Backlog", ".spark.wide"], ["Waiting", ".number"], ["Oldest", ".number.wide"], [held, ".number.wide"], [failed, ".number.wide"], ["State", ""], ["", ""]], members.map(row))
    return members.length ? content : null
  }
  update($("tasks"), part(shown.filter(queue => !ofCelery(queue)), "Name", "Running", "Failed"), part(shown.filter(ofCelery), "Queue", "Unacked", "Rejected"),
    shown.some(ofCelery) ? make("p.soft", null, "The broker doesn't see whether Celery's tasks run or raise. Unacked messages include prefetched ones.") : null)
  $("all-tasks").hidden = queues.length <= QUEUES
  update($("all-tasks"), latest.allTasks ? `Show only the most urgent ${namesOf(queues)}` : `Show all ${queues.length} ${namesOf(queues)}`)
}

const queueOf = name => name && name !== "default" ? `queue ${name}` : null
const total = (queues, field) => queues.reduce((sum, queue) => sum + queue[field], 0)

function card(task, facts, buttons, ...below) {
  const all = [...facts, task.attempts > 1 && `attempt ${task.attempts}`, queueOf(task.queue), task.priority && `priority ${task.priority}`]
  return make("li", null, make("span", null, make("b", null, task.function ?? task.name), " ", make("code.soft", null, task.id)), buttons,
    ...below, make("small", null, all.filter(Boolean).join(", ")), latest.details.has(task.id) ? make("pre", {tabindex: "0"}, latest.details.get(task.id)) : null)
}

function progressOf({progress}) {
  if (!progress) return null
  const amount = value => value.toLocaleString("en"), {done, total, text} = progress
  return make("span", null, total > 0 ? make("progress", {max: total, value: done}) : null,
    `${amount(done)}${total == null ? "" : ` of ${amount(total)}`}${text ? `: ${text}` : ""}`)
}

function showRunning(status) {
  const tasks = latest.running ?? []
  if (!tasks.length && $("running-part").hidden) return  // once it is there it stays, so that the buttons below don't jump
  $("running-part").hidden = false
  const queues = status.Tasks ?? []
  update($("h-running"), wording(queues, "Running", "Unacked", "Running or unacked"))
  const cards = tasks.map(task => {
    const {id, run} = task, what = `${task.function} (${id})`
    const question = isCelery(task.queue) ? `Never deliver ${what} again? Its worker may still run it; only Celery's revoke stops that.` : `Ask ${what} to stop?`
    const cancelled = isCelery(task.queue) ? "It will not be delivered again." : "Asked to stop."
    const state = run.frozen ? "Past its timeout, and its process doesn't answer." : run.overdue ? "Past its timeout." : run.forced && run.child ? "It is killed after its grace period." : run.cancelled ? cancelled : null
    return card(task, [`${isCelery(task.queue) ? "unacknowledged " : ""}for ${ago(Math.max(0, Date.now() / 1000 - run.started))} on ${run.node}`, `process ${run.pid}`],
      actions(run.cancelled ? null : action("Cancel", "cancel", {id}, question),
        run.child && !run.forced ? action("Kill", "cancel", {id, force: true}, `Cancel ${what}, and kill its child process after the grace period?`) : null),
      progressOf(task), state && make("span.warn", null, state))
  })
  const more = tasks.length < LISTED ? 0 : total(status.Tasks, "Running") - LISTED
  update($("running"), cards.length ? make("ul.cards", null, cards) : make("p.soft", null, wording(queues, "No task runs now.", "No message is unacknowledged now.", "None now.")), rest(more, "coterie tasks list --state running"))
}

function showFailed(status) {
  const queues = (status.Tasks ?? []).filter(queue => queue.Failed), name = latest.failedName, tasks = latest.failed ?? []
  $("failed-part").hidden = !queues.length
  update($("h-failed"), wording(queues, "Failed", "Rejected", "Failed or rejected"))
  const count = total(queues.filter(queue => !name || queue.Name === name), "Failed"), body = name ? {name} : {all: true}
  const what = `all failed ${itemOf(queues)}s${name ? ` of ${name}` : ""}? There ${count === 1 ? "is" : "are"} ${number(count)} now.`
  update($("failed-name"), make("option", {value: ""}, `All ${namesOf(queues)} (${number(total(queues, "Failed"))})`),
    queues.map(queue => make("option", {value: queue.Name}, `${queue.Name} (${number(queue.Failed)})`)))
  $("failed-name").value = name
  update($("failed-all"), latest.operates ? [action("Retry all", "retry", body, `Retry ${what}`), action("Delete all", "delete", body, `Delete ${what}`)] : [])
  const failedCard = (task, isGrouped) => card(task, [`${isCelery(task.queue) ? "rejected" : "failed"} ${moment(task.ended)}`],
    actions(action(latest.details.has(task.id) ? "Hide" : "Details", "details", {id: task.id}), action("Retry", "retry", {id: task.id}),
      action("Delete", "delete", {id: task.id}, `Delete ${task.function} (${task.id}) with its arguments?`)),
    latest.hidden || isGrouped ? null : make("span.bad", null, task.error))
  update($("failed"), cardsByError("cards", tasks.map(task => ({...task, reason: latest.hidden ? null : task.error})), failedCard, itemOf(queues)), rest(tasks.length < LISTED ? 0 : count - LISTED, "coterie tasks list --state failed"),
    latest.hidden ? make("p.soft", null, "Errors and actions need a token with the role operate.") : null)
}

function showWork() {
  for (const show of [showTasks, showRunning, showFailed, showRepairs]) show(latest.status)
}

function taskTrouble(queues) {
  const stuck = queues.filter(obstacle).sort((a, b) => b.Oldest - a.Oldest), failed = queues.filter(queue => queue.Failed)
  const count = failed.reduce((sum, queue) => sum + queue.Failed, 0), of = failed.length > 3 ? ` of ${number(failed.length)} ${namesOf(failed)}` : ` of ${list(failed.map(queue => queue.Name))}`
  return [...stuck.slice(0, 3).map(queue => `${queue.Name} has waited for ${ago(queue.Oldest)}: ${obstacle(queue)}.`),
    count ? `${plural(count, itemOf(failed))}${of} failed for good.` : null]
}

const lastRun = job => (job.Runs ?? []).find(run => run.Ended)
const troubled = job => !job.Paused && (!job.Processes || ["failed", "abandoned"].includes(lastRun(job)?.Outcome))

function showJobs(status) {
  const jobs = status.Jobs ?? [], soft = text => make("span.soft", null, text)
  $("jobs-part").hidden = !jobs.length
  const shown = jobs.length > JOBS ? [...jobs.filter(troubled), ...jobs.filter(job => !troubled(job))].slice(0, JOBS) : jobs
  const rows = shown.map(job => {
    const run = lastRun(job), running = (job.Runs ?? []).find(run => run.Outcome === "running")
    const colour = {failed: ".bad", abandoned: ".bad", interrupted: ".warn", skipped: ".warn"}[run?.Outcome] ?? ""
    const last = run ? [make("span" + colour, null, run.Outcome), ` ${moment(run.Ended)}`, run.Outcome === "failed" ? make("small", null, run.Text) : null] : soft("none yet")
    const next = isStale() ? soft("unknown") : running ? make(job.Overdue ? "span.bad" : "span", null, `${job.Overdue ? "may hang" : "running"} on ${running.Node}`)
      : job.Paused ? make("span.warn", null, "paused") : !job.Processes ? make("span.bad", null, "no process runs it") : job.Next ? moment(job.Next) : soft("starts again soon")
    return [make("b", null, job.Name), last, next, job.LastSuccess ? moment(job.LastSuccess) : soft("never")]
  })
  const content = make("table", {"aria-labelledby": "h-jobs"})
  table(content, [["Name", ""], ["Last run", ""], ["Next run", ""], ["Last success", ".wide"]], rows)
  update($("jobs"), content, rest(jobs.length - shown.length, "coterie jobs"))
}

const memory = bytes => bytes < 1e5 ? `${number(bytes / 1024)} KiB` : `${(bytes / 2 ** 20).toFixed(1)} MiB`

const byUrgency = actors => [...actors].sort((a, b) => holdsUp(b) - holdsUp(a) || !a.Problems.length - !b.Problems.length || (b.StuckKeys ?? 0) - (a.StuckKeys ?? 0))

function actorTrouble(actors) {
  const troubled = byUrgency(actors).filter(actor => actor.Problems.length), more = troubled.length - 3
  const line = actor => [`The actor ${actor.Name} `, actor.Problems.map((problem, at, all) => [!at ? null : at < all.length - 1 ? ", " : " and ",
    problemLink(actor, problem, ACTOR_PROBLEMS[problem]?.(actor) ?? `has the problem ${problem}`)]), "."]
  return [...troubled.slice(0, 3).map(line), more > 0 ? `${plural(more, "more actor has", "more actors have")} a warning.` : null]
}

function measureCalls(actors, now) {
  latest.calls = new Map(actors.map(actor => {
    const seen = (latest.calls.get(actor.Name) ?? []).filter(each => each.calls <= actor.Calls && each.at > now - 30)  // a deleted actor begins at 0
    return [actor.Name, [...seen, {at: now, calls: actor.Calls, failed: actor.FailedCalls}]]
  }))
}

function callRates(actor) {
  const seen = latest.calls.get(actor.Name), first = seen[0], last = seen.at(-1)
  if (!actor.Calls || last.at <= first.at || isStale()) return null
  const rate = field => ((last[field] - first[field]) / (last.at - first.at)).toLocaleString("en", {maximumSignificantDigits: 2})
  return [`${rate("calls")} calls/s, `, make(last.failed > first.failed ? "span.bad" : "span", null, `${rate("failed")} errors/s`)]
}

function actorNotes(actor) {
  const totals = [actor.Keys != null && `${plural(actor.Keys, "key")}, ${number(actor.ActiveKeys)} active`, actor.StuckKeys && `${number(actor.StuckKeys)} stuck`,
    actor.OpenWaits && waitsLink(actor), actor.Timers && plural(actor.Timers, "timer"), actor.TimerDelay >= 1 && `timers ${ago(actor.TimerDelay)} late`,
    actor.OldestWait >= 1 && `oldest wait ${ago(actor.OldestWait)}`, actor.DeadLetters && plural(actor.DeadLetters, "dead letter")]
  const asking = actor.AskingKeys == null ? "Waits" : plural(actor.AskingKeys, "key waits", "keys wait")
  return [callRates(actor), totals.some(Boolean) && joined(totals), actor.WaitsFor?.length && `${asking} for ${list(actor.WaitsFor)}, oldest ask ${ago(actor.OldestAsk)}`,
    actor.LastError && [link("history", {actor: actor.Name, hadError: true}, "Last error"), ` ${moment(actor.LastErrorAt)}: ${actor.LastError}`],
    actor.Missed && `Missed ${plural(actor.Missed, "record")}, most recently ${actor.Gap}`].filter(Boolean)
}

function showActors(actors) {
  $("actors-part").hidden = !actors.length
  const shown = byUrgency(actors).slice(0, LISTED), none = () => make("span.soft", null, "–")
  const rows = shown.map(actor => [
    make("b", null, actor.Kind === "function" ? actor.Name : link("methods", {actor: actor.Name}, actor.Name)),
    [make(actor.Problems.length ? holdsUp(actor) ? "span.bad" : "span.warn" : "span", null, actor.Condition),
      actor.Condition === "unknown" ? null : actor.Host ? ` on ${actor.Host}` : actor.Keys != null && actor.Processes ? ` in ${plural(actor.Processes, "process", "processes")}` : null],
    actor.Waiting == null ? none() : number(actor.Waiting),
    actor.StateBytes == null ? none() : actor.StateBytes < 1024 ? `${actor.StateBytes}\u00a0B` : memory(actor.StateBytes)])
  const content = make("table", {"aria-labelledby": "h-actors"})
  table(content, [["Name", ""], ["Condition", ""], ["Waiting", ".number"], ["State", ".number"]], rows)
  for (const [at, row] of [...content.tBodies[0].rows].entries()) {  // notes get the whole width, which a phone needs
    const notes = actorNotes(shown[at]).map(text => make("small", null, text))
    if (notes.length) row.after(make("tr.notes", null, make("td", {colspan: 4}, notes)))
  }
  update($("actors"), content, rest(actors.length - shown.length, "coterie actors"))
}

// A reviver that keeps the digits of a whole number that JavaScript would round. Older browsers can only mark it.
const exact = (_, value, context) => !Number.isInteger(value) || Number.isSafeInteger(value) ? value : JSON.rawJSON?.(context.source) ?? `about ${value}`
const valueOf = argument => "value" in argument ? JSON.stringify(argument.value) : `${argument.data} (base64)`
const brief = text => text.length > 300 ? `${text.slice(0, 300)}…` : text
const oneLine = text => brief(text).replaceAll("\n", "\\n")

function keyCard(actor, row, isGrouped) {
  const facts = [row.failures && plural(row.failures, "failure"), `${number(row.waiting)} waiting`, row.retryAt && `next attempt ${moment(row.retryAt)}`,
    row.needsRetry && "no further attempt until you retry it", row.node && `running on ${row.node} since ${moment(row.activeSince)}`]
  return make("li", {"data-id": row.key}, make("b", null, keyLink(actor, row.key)), make("span.actions", null, row.reason ? action("Retry", "retry-actor", {actor, key: row.key}) : null),
    isGrouped ? null : make("span.bad", null, brief(row.reason ?? "Its call has not ended.")), make("small", null, facts.filter(Boolean).join(", ")))
}

function letterCard(actor, letter, isGrouped) {
  const given = letter.arguments?.map(each => `${each.name}=${valueOf(each)}`).join(", ") ?? "…", range = {actor, after: letter.id - 1, through: letter.id}
  return make("li", {"data-id": letter.id}, make("span", null, make("b", null, keyLink(actor, letter.key)), " ", make("code", null, oneLine(`${letter.method || "on_receive"}(${given})`))),
    make("span.actions", null, action("Requeue", "requeue-letters", range),
      action("Dismiss", "dismiss-letters", {...range, onlyListed: true}, `Dismiss ${letter.method || "the message"} of ${letter.key || actor}? It will not run again, and nothing undoes its steps.`)),
    isGrouped ? null : make("span.bad", null, brief(letter.reason)), make("small", null, `failed ${moment(letter.time)}`))
}

const letterCards = (id, actor, letters) => cardsByError(id, letters, (letter, isGrouped) => letterCard(actor, letter, isGrouped), "letter")
const briefReason = item => item.reason && brief(item.reason)

// Each list shows one actor at a time. It has that actor's `name`, and its `rows` once they are fetched.
const REPAIRS = [
  {id: "stuck", count: actor => (actor.StuckKeys ?? 0) + (actor.HungKeys ?? 0), path: "actor-keys", query: {stuck: true}, field: "keys", cards: stuckCards,
    label: "Retry all", verb: "retry-actor", items: "stuck keys", command: "coterie actors keys --stuck"},
  {id: "open", count: actor => actor.DeadLetters - actor.UnkeptLetters, path: "actor-letters", query: {}, field: "letters",
    cards: (actor, rows, count, command) => [letterCards("cards", actor, rows), rest(count - rows.length, command)],
    label: "Requeue all", verb: "requeue-letters", items: "open letters", command: "coterie actors letters"},
]

const mostStuck = () => classes().filter(actor => actor.StuckKeys).sort((a, b) => b.StuckKeys - a.StuckKeys).slice(0, 3).map(actor => actor.Name)

function showRepairs(status) {
  update($("causes"), errorSummary(mostStuck(), 3).map(line => make("li", null, line)))
  for (const part of REPAIRS) {
    const actors = (status.Actors ?? []).filter(part.count).sort((a, b) => part.count(b) - part.count(a)), chosen = actors.find(actor => actor.Name === part.name) ?? actors[0]
    if (chosen?.Name !== part.name) Object.assign(part, {name: chosen?.Name, rows: null})
    $(`${part.id}-part`).hidden = !chosen
    if (!chosen) continue
    const {id, name, rows} = part, count = part.count(chosen)
    update($(`${id}-name`), actors.map(actor => make("option", {value: actor.Name}, `${actor.Name} (${number(part.count(actor))})`)))
    $(`${id}-name`).value = name
    update($(`${id}-all`), rows && action(part.label, part.verb, {actor: name}, `${part.label} ${part.items} of ${name}? It has ${number(count)} now.`))
    update($(id), rows && part.cards(name, rows, count, part.command),
      part.denied ? make("p.soft", null, "The list and its actions need a token with the role operate.") : null)
  }
}

function showStores(stores) {  // only once they are in use
  $("stores-part").hidden = !stores.length
  const shown = stores.slice(0, LISTED), content = make("table", {"aria-labelledby": "h-stores"})
  table(content, [["Name", ""], ["Keys", ""], ["Size", ""], ["Dropped", ""], ["Open groups", ""]],
    shown.map(each => [make("b", null, each.Name), number(each.Keys), `${memory(each.Used)} of ${memory(each.Budget)}`, number(each.Dropped), number(each.Groups)]))
  update($("stores"), content, rest(stores.length - shown.length, "coterie stores"))
}

function showCache(cache) {  // The part appears once the cache is in use, or off.
  if (!cache || !(cache.OldNodes.length || cache.Keys || cache.Hits || cache.Misses || cache.Evictions || cache.Expired)) return void ($("cache-part").hidden = true)
  $("cache-part").hidden = false
  if (cache.OldNodes.length) return update($("cache"), make("p.warn", null, `The cache is off until you replace or upgrade ${list(cache.OldNodes)}.`))
  const shown = cache.Caches.slice(0, LISTED), content = make("table", {"aria-labelledby": "h-cache"})
  table(content, [["Name", ""], ["Keys", ""], ["Memory", ""]], shown.map(each => [make("b", null, each.Name), number(each.Keys), memory(each.Used)]))
  const counts = `Hits: ${number(cache.Hits)}. Misses: ${number(cache.Misses)}. Evictions: ${number(cache.Evictions)}.`
  update($("cache"), make("p", null, `${memory(cache.Used)} of ${memory(cache.Limit)} in use. ${counts}`), shown.length ? content : null, rest(cache.Caches.length - shown.length, "coterie cache"))
}

function showArchive(archive) {
  $("archive-part").hidden = !archive
  if (!archive) return
  const others = archive.OtherLineages.length ? ` Other lineages, which stay until you delete them: ${list(archive.OtherLineages)}.` : null
  const encryption = archive.Encrypted == null ? "" : archive.Encrypted ? "encrypted, and " : "not encrypted, and "
  update($("archive"), code(archive.URL), ` is ${encryption}${ago(archive.Behind)} behind`, archive.Why ? [": ", make("span.warn", null, archive.Why)] : null, ".", others)
}

function showBroadcasts(nodes) {  // only once they are in use
  $("broadcasts-part").hidden = !nodes.length
  const content = make("table", {"aria-labelledby": "h-broadcasts"})
  table(content, [["Node", ""], ["Listeners", ""], ["Sent", ""], ["Delivered", ""], ["Dropped", ""]],
    nodes.map(each => [make("b", null, each.Node), ...[each.Listeners, each.Sent, each.Delivered, each.Dropped].map(count => number(count))]))
  update($("broadcasts"), content)
}

function showLocks(locks) {  // the oldest first, so that locks that are held briefly don't move the others
  if (!locks.length && $("locks-part").hidden) return
  $("locks-part").hidden = false
  if (!locks.length) return update($("locks"), make("p.soft", null, "No lock is held now."))
  const shown = [...locks].sort((a, b) => a.since - b.since).slice(0, LOCKS)
  const rows = shown.map(lock => [make("b", null, lock.lock), lock.node, moment(lock.since), lock.queue.length ? number(lock.queue.length) : make("span.soft", null, "none")])
  const content = make("table", {"aria-labelledby": "h-locks"})
  table(content, [["Name", ""], ["Holder", ""], ["Since", ""], ["Waiting", ".number"]], rows)
  update($("locks"), content, rest(locks.length - shown.length, "coterie locks"))
}

const rest = (count, command) => count > 0 ? make("p.soft", null, `And ${number(count)} more, see `, make("code", null, command), ".") : null

function showLetters(page, status) {
  const counts = Object.entries(status.DeadLetters ?? {})
  if (!page?.letters?.length) {
    const text = counts.length ? counts.map(([topic, count]) => `${number(count)} of ${topic}`).join(", ") + ". The reasons need a token with the role operate."
      : "None. When a handler fails on a record too often, the record appears here."
    return update($("letters"), make("p.soft", null, text))
  }
  update($("letters"),
    make("ol.list", null, page.letters.map(letter => make("li", null, make("time", null, when(letter.time)),
      make("span", null, make("b", null, letter.topic), letter.key ? `, key ${letter.key}, on ${letter.node}` : ` ${number(letter.seq)} on ${letter.node}`, letter.fate ? ` (${letter.fate})` : null, make("small", null, letter.reason))))),
    make("p.soft", null, page.next ? "These are the latest. " : "", "After a fix, publish a record again: ", make("code", null, `coterie dead-letters --requeue ${page.letters[0].letter}`)))
}

function showEvents(events) {
  const rows = []  // the newest first; dead letters of the same topic share a row
  const isCut = events.filter(event => event.event === "DeadLettered").length >= 100  // the node remembers only so many
  const first = events.findIndex(event => event.event === "LeaderChanged" && event.leaderId)
  for (const [at, event] of [...events.entries()].reverse()) {
    const text = describe(event, first >= 0 && at > first), letter = event.event === "DeadLettered", same = letter && rows.find(row => row.topic === event.topic)
    if (same) same.text = `${isCut ? "At least " : ""}${number(++same.count)} records of ${event.topic} became dead letters`
    else if (text) rows.push({time: event.time, text, topic: letter ? event.topic : null, count: 1})
  }
  if (!rows.length) return update($("events"), make("p.soft", null, "Nothing has happened since this node started."))
  const shown = [...rows.filter(row => row.topic == null).slice(0, EVENTS), ...rows.filter(row => row.topic != null).slice(0, EVENTS / 3)]  // letters displace no election
  update($("events"), make("ol.list", null, rows.filter(row => shown.includes(row)).map(row => make("li", null, make("time", null, when(row.time)), make("span", null, row.text)))))
}

function showTrouble(status, headline) {
  const name = jobs => jobs.length > 3 ? `${number(jobs.length)} jobs` : list(jobs.map(job => job.Name))
  const idle = (status.Jobs ?? []).filter(job => !job.Processes && !job.Paused), failed = (status.Jobs ?? []).filter(job => job.Processes && troubled(job))
  const lines = [failed.length ? `The last run of ${name(failed)} failed.` : null, idle.length ? `No process runs ${name(idle)}.` : null]
  if (!/(has|have) failed$/.test(headline)) lines.unshift(...taskTrouble(status.Tasks ?? []))
  lines.unshift(...actorTrouble(status.Actors ?? []))
  update($("trouble"), lines.filter(Boolean).map(text => make("span", null, make("span.dot.bad", {"aria-hidden": "true"}), text)))
}

function showLeader(status, events) {
  const since = events.findLast(event => event.event === "LeaderChanged" && event.leaderId === status.LeaderID && event.term === status.Term)
  update($("leader"), status.LeaderID ? [make("b", null, status.LeaderID), ` leads in term ${status.Term}${since ? `, since ${when(since.time)}` : ""}.`] : null)
}
