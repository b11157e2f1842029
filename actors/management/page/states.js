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

// Returns a test of a listed key for "balance < 0" or "paid != billed". Any other text must occur in the state.
function condition(text) {
  const [, path, operator, given] = text.match(/^\s*([^\s<>=!]+)\s*(<=|>=|!=|==?|<|>)\s*(\S.*?)\s*$/) ?? []
  if (!path) return key => decoded(key.data ?? "").includes(text)
  const comparable = json => {
    const bare = String(json).replace(/^"(.*)"$/, "$1")
    return /^-?\d+$/.test(bare) ? BigInt(bare) : bare.trim() && !isNaN(bare) ? Number(bare) : bare
  }
  return key => {
    const fields = leaves(decoded(key.data ?? "")).set("$bytes", key.stateBytes ?? 0).set("$rows", key.rowCount ?? 0).set("$timers", key.timerCount)
    if (!fields.has(path)) return null
    const left = comparable(fields.get(path)), right = comparable(fields.get(given) ?? given)
    const isEqual = (typeof left === "string") === (typeof right === "string") && left == right
    return {"<": left < right, "<=": left <= right, ">": left > right, ">=": left >= right, "!=": !isEqual}[operator] ?? isEqual
  }
}
