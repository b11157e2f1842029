// Chooses the view from an address such as #key?actor=account&key=ada, loads it, and links to other views.

// Each view has `title(query)`, and `load(query, route)`, which returns its content. `fields(query)` makes its form.
// With `isLive`, each refresh loads it again. With `forAll`, it needs no actor.
const VIEWS = new Map()
const PAGE = 25, SEARCH_REQUESTS = 50

const filled = query => new URLSearchParams(Object.entries(query).filter(([, value]) => value != null && value !== ""))
const address = (view, query) => `#${view}?${filled(query)}`.replace(/\?$/, "")
const link = (view, query, ...text) => make("a", {href: address(view, query)}, text)
const keyLink = (actor, key) => link("key", {actor, key}, oneLine(key || actor))
const links = (...all) => make("p.links", {"data-id": "links"}, all.filter(Boolean))
const read = async (path, query) => JSON.parse(await get(`${path}?${filled(query)}`), exact)
const classes = () => (latest.status.Actors ?? []).filter(actor => actor.Kind !== "function")
const isNamed = name => classes().some(actor => actor.Name === name && actor.Keys == null)

function problemLink(actor, problem, text) {
  const [view, query] = {unused: ["history", {warned: true}], letters: ["letters"], overloaded: ["methods"], behind: ["methods"], dropped: ["history"], gap: ["history"],
    large: ["keys", {where: "$bytes > 838860"}], many_rows: ["keys", {where: "$rows > 1000"}], rows_full: ["keys", {where: "$rows > 1000"}],
    missing_method: ["keys", {where: "$timers > 0"}]}[problem] ?? ["running"]
  return link(view, {actor: actor.Name, ...query}, text ?? `Show the ${["history", "running"].includes(view) ? "calls" : view} of ${actor.Name}`)
}

const troubleOf = (name, isWanted) => actorTrouble(classes().filter(actor => actor.Name === name).map(actor => ({...actor, Problems: actor.Problems.filter(isWanted)}))).filter(Boolean)

function warningLinks(warning) {
  const problem = warning.Code?.replace(/^actor_/, ""), actors = classes().filter(actor => actor.Problems.includes(problem))
  const quoted = actors.filter(actor => warning.text.includes(`'${actor.Name}'`))
  return (quoted.length ? quoted : actors).slice(0, 3).map(actor => [" · ", problemLink(actor, problem)])
}

// -- forms -----------------------------------------------------------------------------------------------------------

const textField = (name, label, placeholder = "") => make("label", null, label, make("input", {name, placeholder, autocomplete: "off", autocapitalize: "off", spellcheck: "false"}))
const choice = (name, label, options) => make("label", null, label, make("select", {name}, options.map(([value, text]) => make("option", {value}, text))))
const checkbox = (name, label) => make("label.check", null, make("input", {name, type: "checkbox", value: "true"}), label)
// The address may name an actor that is newer than the latest status. Without its option, the form would search another actor.
const actorNames = () => [...new Set([...classes().map(actor => actor.Name), route.query.actor])].filter(Boolean)
const actorChoice = (...first) => choice("actor", "Actor", [...first, ...actorNames().map(name => [name, name])])

function formOf({name, view, query}) {
  const form = make("form", null, view.fields(query), make("button", null, "Show")), shown = new Map()
  for (const field of form.querySelectorAll("[name]")) {
    if (field.type === "checkbox") field.checked = query[field.name] === "true"
    else field.value = query[field.name] ?? ""
    if (field.type === "text") shown.set(field.name, field.value)
  }
  form.onsubmit = event => {
    event.preventDefault()
    // An input drops the line breaks of a key, so an untouched one keeps the value of the address. Pasted text often has spaces around it.
    const values = [...new FormData(form)].map(([field, value]) => [field, shown.get(field) === value ? query[field] : shown.has(field) ? value.trim() : value])
    history.pushState(null, "", address(name, Object.fromEntries(values)))
    route = {...currentRoute(), keepsForm: true}
    showRoute()
  }
  return form
}

// -- the current view ------------------------------------------------------------------------------------------------

let route

function currentRoute() {
  const [, name, query] = location.hash.match(/^#?([^?]*)(.*)/)
  return {name, view: VIEWS.get(name), query: Object.fromEntries(new URLSearchParams(query))}
}

function navigate() {
  route = currentRoute()
  if (!latest.at || !$("login").hidden) return
  showRoute()
  scrollTo(0, 0)
  if (route.view) $("title").focus({preventScroll: true})
  else tick()
}

function showRoute() {
  const {view, query} = route
  $("verdict").hidden = $("data").hidden = Boolean(view)
  $("view").hidden = !view
  $("nav").hidden = !view && !classes().length
  if (view && !view.forAll) query.actor ||= classes().sort((a, b) => (b.Keys ?? 0) - (a.Keys ?? 0))[0]?.Name
  const tabs = {"": [make(`span.dot.${latest.verdict.level}`, {title: latest.verdict.headline}), "Cluster"], methods: "Methods", running: "Running", history: "History", keys: "Keys"}
  update($("nav"), Object.entries(tabs).map(([name, text]) => make("a",
    {href: address(name, name && !VIEWS.get(name).forAll ? {actor: query.actor} : {}), ...name === (view ? view.tab ?? route.name : "") && {"aria-current": "page"}}, text)))
  if (!view) return
  if (!route.isShown) {
    route.isShown = true
    update($("title"), view.title(query))
    document.title = `${$("title").textContent} – ${location.host}`
    if (!route.keepsForm) $("controls").replaceChildren(view.fields ? formOf(route) : "")
    $("content").replaceChildren()
    showProgress("Loading…")
  }
  if (!route.isLoading && !route.isDone) loadView(route)
}

function showProgress(text, isError) {
  $("progress").className = isError ? "bad" : "soft"
  update($("progress"), text)
}

async function loadView(mine) {
  mine.isLoading = true
  try {
    const content = classes().length ? await mine.view.load(mine.query, mine) : note("No actor is registered.")
    mine.isDone = !mine.view.isLive && classes().length > 0
    if (mine !== route) return
    update($("content"), content)
    showProgress(null)
  } catch (error) {
    mine.isDone = [400, 403, 404].includes(error.status)
    if (mine !== route) return
    if (mine.isDone) update($("content"))
    if (error.status === 403) showProgress("This view needs a token with the role operate, because keys, values and errors are often personal data. The role read can see Cluster and Methods.")
    else showProgress(mine.isDone ? error.message : `This view is not up to date: ${error.message}. Trying again.`, true)
  } finally {
    mine.isLoading = false
  }
}

// These leave the node half of the time during a search, and nine tenths if the page repeats a scan by itself.
const breathe = began => new Promise(resume => setTimeout(resume, performance.now() - began))
const nextScan = began => began + 10 * (performance.now() - began)

// One request looks at few items, so that it holds up no node. This repeats it until a page is full, or the user leaves.
// Meanwhile it shows `preview(found)`.
async function search(mine, after, step, preview) {
  const found = []
  for (let requests = 1; ; requests++) {
    const began = performance.now(), page = await step(after, PAGE - found.length)
    found.push(...page.found)
    after = page.next
    if (!after || found.length >= PAGE || requests === SEARCH_REQUESTS || mine !== route) return {...page, found}
    if (page.found.length) update($("content"), preview(found))
    showProgress(`Searching… ${number(found.length)} found so far.`)
    await breathe(began)
  }
}
