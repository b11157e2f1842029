// Decodes states, compares them, and tests them against a condition.

const decoded = data => new TextDecoder().decode(Uint8Array.from(atob(data), letter => letter.charCodeAt(0))).trimStart()
const cutText = value => value && `${value.text}${value.cut ? `… (${number(value.bytes)} bytes)` : ""}`

// Keeps each number as it is stored, such as 1.0.
const parsed = text => JSON.parse(text, (name, value, context) => typeof value === "number" && JSON.rawJSON ? JSON.rawJSON(context.source) : exact(name, value))

function indented(text) {
  try { return text.length > 70 ? JSON.stringify(parsed(text), null, 2) : text } catch { return text }
}

// Returns {a path such as "cart.0.cents": its JSON}. A plain value has the path "state".
function leaves(text) {
  const found = new Map()
  const visit = (value, path) => {
    const parts = value && typeof value === "object" && !JSON.isRawJSON?.(value) ? Object.entries(value) : []
    if (!parts.length) found.set(path.join(".") || "state", JSON.stringify(value))
    for (const [name, part] of parts) visit(part, [...path, name])
  }
  try { visit(parsed(text), []) } catch { found.set("state", text) }
  return found
}

function differences(before, after) {
  const old = leaves(before), now = leaves(after), paths = [...new Set([...now.keys(), ...old.keys()])]
  const hasFilled = path => ["[]", "{}"].includes(old.get(path)) && paths.some(other => other.startsWith(`${path}.`))
  return paths.filter(path => old.get(path) !== now.get(path) && !hasFilled(path)).map(path => make("code", null, `${oneLine(path)} `,
    old.has(path) ? [make("span.soft", null, brief(old.get(path))), " → "] : "+ ", make("b", null, brief(now.get(path) ?? "removed"))))
}

const unescaped = json => json.replace(/\\(?:["\\/bfnrt]|u[0-9a-f]{4})/g, found => JSON.parse(`"${found}"`))

// The detour through upper case makes "ß" and "ss" equal.
const caseless = text => text.normalize().toLowerCase().toUpperCase()
const hasText = (text, ...places) => places.some(place => caseless(place ?? "").includes(caseless(text.trim())))

// Returns a test of a listed key for "balance < 0" or "paid != billed". Any other text must occur in the key, its state or what it shows.
function condition(text) {
  const [, path, operator, given] = text.match(/^\s*([^\s<>=!]+)\s*(<=|>=|!=|==?|<|>)\s*(\S.*?)\s*$/) ?? []
  const jsonOf = (key, state) => [state, decoded(key.shown?.data ?? "")].flatMap(json => [json, unescaped(json)])
  const occursIn = (key, state) => !text || hasText(text, key.key, ...jsonOf(key, state), ...Object.values(key.labels ?? {}))
  if (!path) return key => occursIn(key, decoded(key.data ?? ""))
  const comparable = (json, read = unescaped) => {
    const bare = read(String(json).replace(/^"(.*)"$/s, "$1"))
    return /^-?\d+$/.test(bare) ? BigInt(bare) : bare.trim() && !isNaN(bare) ? Number(bare) : bare
  }
  return key => {
    const state = decoded(key.data ?? ""), fields = leaves(state).set("$bytes", key.stateBytes ?? 0).set("$rows", key.rowCount ?? 0).set("$timers", key.timerCount)
    // Text such as a URL may only look like a comparison.
    if (!fields.has(path)) return occursIn(key, state) || null
    const left = comparable(fields.get(path)), right = fields.has(given) ? comparable(fields.get(given)) : comparable(given, String)
    // The user may have typed the value as it is, or copied its JSON.
    const isEqual = [right, comparable(fields.get(given) ?? given)].some(each => (typeof left === "string") === (typeof each === "string") && left == each)
    return {"<": left < right, "<=": left <= right, ">": left > right, ">=": left >= right, "!=": !isEqual}[operator] ?? isEqual
  }
}
