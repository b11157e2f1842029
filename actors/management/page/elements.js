// Formats numbers and times, and builds elements in which users' text stays text.
"use strict"
const EVERY = 2000, SAMPLES = 90, TOPICS = 12, JOBS = 12, LOCKS = 12, QUEUES = 12, LISTED = 10, ROWS = 500, EVENTS = 12
const $ = id => document.getElementById(id)
const number = value => Math.round(value).toLocaleString("en")
const words = ["no", "one", "two", "three", "four", "five", "six"]
const word = count => words[count] ?? number(count)
const plural = (count, one, many = one + "s") => `${number(count)} ${count === 1 ? one : many}`
const clock = seconds => new Date(seconds * 1000).toLocaleTimeString("en-GB")
const list = names => names.length < 2 ? names.join("") : names.slice(0, -1).join(", ") + " and " + names.at(-1)

function when(seconds) {
  const day = new Date(seconds * 1000)
  return day.toDateString() === new Date().toDateString() ? clock(seconds) : day.toLocaleDateString("en-GB", {day: "numeric", month: "short"})
}

function moment(seconds) {
  const day = when(seconds), time = clock(seconds)
  return day === time ? time : `${day}, ${time.slice(0, 5)}`
}

function ago(seconds) {
  for (const [size, unit] of [[86400, "days"], [3600, "h"], [60, "min"]])
    if (seconds >= 2 * size) return `${Math.round(seconds / size)}\u00a0${unit}`
  return `${Math.round(seconds)}\u00a0s`
}

const duration = seconds => seconds < 1 ? milliseconds(seconds) : seconds < 10 ? `${seconds.toFixed(1)}\u00a0s` : ago(seconds)
const instant = seconds => when(seconds) === clock(seconds) ? clock(seconds) : `${when(seconds)}, ${clock(seconds)}`

function milliseconds(seconds) {
  const value = seconds * 1000
  return `${value < 10 ? value.toFixed(1) : number(value)} ms`
}

// -- elements --------------------------------------------------------------------------------------------------------

// As in the command and the log: control characters, marks of the writing direction, lone surrogates, and towers of accents.
const UNSAFE = /[\x00-\x09\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f\p{Surrogate}]|(?<=\p{M}{8})\p{M}/gu
const escaped = text => text.replace(UNSAFE, found => {
  const code = found.codePointAt(0), [letter, digits] = code < 0x100 ? ["x", 2] : code < 0x10000 ? ["u", 4] : ["U", 8]
  return `\\${letter}${code.toString(16).padStart(digits, "0")}`
})

// Words in a script such as Arabic or Hebrew would take the numbers beside them along, unless they are isolated.
const RIGHT_TO_LEFT = "\\u0590-\\u08ff\\ufb1d-\\ufdff\\ufe70-\\ufefc\\u{10800}-\\u{10fff}\\u{1e800}-\\u{1efff}"
const PHRASE = new RegExp(`([${RIGHT_TO_LEFT}](?:[${RIGHT_TO_LEFT}\\u200c\\u200d ]*[${RIGHT_TO_LEFT}])?)`, "u")

// A browser needs minutes to lay out a large text in such a script. So its rest goes into blocks, which are laid out when they become visible.
const WHOLE_TEXT = 10000, CHUNK = /.{1,2000}$|.{1,2000}\n|.{1,2000} |.{1,2000}/gsu

// All text of the page passes here.
function nodes(children) {
  const isolated = text => Object.assign(document.createElement("bdi"), {textContent: text})
  const parts = text => {
    const safe = escaped(text), [first, ...rest] = safe.length > WHOLE_TEXT ? safe.match(CHUNK) : [safe]
    return [...first.split(PHRASE).map((part, at) => at % 2 ? isolated(part) : new Text(part)),
      ...rest.map(chunk => Object.assign(isolated(chunk), {dir: "ltr", className: "chunk"}))]
  }
  return children.flat(Infinity).filter(child => child != null).flatMap(child => child instanceof Node ? child : parts(String(child)))
}

function make(kind, attributes, ...children) {
  const [tag, ...classes] = kind.split(".")
  const space = ["svg", "path"].includes(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml"
  const element = document.createElementNS(space, tag)
  if (classes.length) element.setAttribute("class", classes.join(" "))
  for (const [name, value] of Object.entries(attributes ?? {})) element.setAttribute(name, name === "aria-label" ? escaped(value) : value)
  for (const node of nodes(children)) element.append(node)  // a call takes only so many arguments
  return element
}

// Changes only what differs, so that a selection and the position of a screen reader survive.
// An element with `data-id` never stands for another item, so the focus and an open `details` stay with theirs.
function update(element, ...children) {
  const now = nodes(children)
  const idOf = node => node.dataset?.id, wanted = new Set(now.map(idOf))
  const named = new Map([...element.children].filter(idOf).map(old => [idOf(old), old]))
  for (const [id, old] of named) if (!wanted.has(id)) old.remove()
  now.forEach((child, at) => {
    const same = named.get(idOf(child))
    named.delete(idOf(child))
    // Moving an element would take its focus, so its neighbours give way.
    if (same?.contains(document.activeElement)) while (element.childNodes[at] !== same) element.childNodes[at].remove()
    else if (same && same !== element.childNodes[at]) element.insertBefore(same, element.childNodes[at] ?? null)
    const old = element.childNodes[at]
    if (!old || idOf(old) !== idOf(child)) element.insertBefore(child, old ?? null)
    else if (old.nodeName !== child.nodeName) old.replaceWith(child)
    else if (old.nodeType === Node.TEXT_NODE) { if (old.data !== child.data) old.data = child.data }
    else {
      for (const {name} of [...old.attributes]) if (!child.hasAttribute(name) && name !== "open") old.removeAttribute(name)
      for (const {name, value} of child.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value)
      update(old, [...child.childNodes])
    }
  })
  while (element.childNodes.length > now.length) element.lastChild.remove()
}

function table(element, columns, rows) {
  const head = columns.map(([name, kind]) => make("th" + kind, {scope: "col"}, name))
  const body = rows.map(cells => make("tr", null, cells.map((cell, at) => make("td" + columns[at][1], null, cell))))
  update(element, make("thead", null, make("tr", null, head)), make("tbody", null, body))
}

const note = (...text) => make("p.soft", null, text)
const code = text => make("code", null, text)
const joined = (parts, separator = ", ") => parts.filter(Boolean).map((part, at) => [at ? separator : null, part])
const section = (id, title, ...content) => make("section", {"data-id": id}, make("h2", null, title), make("div", null, content))
const block = text => make("pre", {tabindex: "0"}, text)
const folded = (title, text) => text ? make("details", {"data-id": title}, make("summary", null, title), block(text)) : null
const definitions = pairs => make("dl", null, pairs.filter(([, value]) => value).map(([name, value]) => [make("dt", null, name), make("dd", null, value)]))

// `null` interrupts the line. The newest value is at the right edge.
function chart(values, most, label) {
  const at = (value, index) => `${(100 - (values.length - 1 - index) * 100 / (SAMPLES - 1)).toFixed(2)} ${(100 - 100 * value / most).toFixed(1)}`
  let path = "", drawn = false
  values.forEach((value, index) => {
    if (value != null) path += `${drawn ? "L" : "M"}${at(value, index)}`
    drawn = value != null
  })
  const last = values.at(-1)
  return make("svg", {viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label},
    make("path", {d: path}), last == null ? null : make("path.end", {d: `M${at(last, values.length - 1)}h0`}))
}
