-- Precedes every generated script. `log` records values, with tables in their iteration order.
local lines, fuel = {}, 300
local function show(value, depth)
    local kind = type(value)
    if kind == "string" then
        return "<" .. value .. ">"
    elseif kind == "number" then
        return string.format("%.17g", value) .. "~" .. value
    elseif kind ~= "table" or depth == 3 then
        return kind == "boolean" and tostring(value) or kind
    end
    local parts = {}
    for key, item in pairs(value) do
        parts[#parts + 1] = show(key, depth + 1) .. "=" .. show(item, depth + 1)
    end
    return "{#" .. #value .. " " .. table.concat(parts, " ") .. "}"
end
local function log(...)
    local parts = {}
    for index = 1, select("#", ...) do
        parts[index] = show((select(index, ...)), 0)
    end
    lines[#lines + 1] = table.concat(parts, ", ")
    return ...
end
-- Ends loops and recursion.
local function tick()
    fuel = fuel - 1
    if fuel < 0 then
        error("out of fuel", 0)
    end
end
-- Keeps strings short.
local function cut(value)
    return type(value) == "string" and value:sub(-24) or value
end
-- Avoids the keys whose order depends on an address, or on the hash of a long string.
local function key(value)
    local kind = type(value)
    return (kind == "table" or kind == "function" or kind == "thread") and kind or cut(value)
end
local meta = {}
for event in ("add sub mul div mod pow unm concat call index eq lt le len"):gmatch("%a+") do
    meta["__" .. event] = function(a, b)
        log(event, type(a), type(b))
        return #lines % 3
    end
end
function meta.__newindex(object, name, value)
    log("newindex", name)
    rawset(object, name, value)
end
