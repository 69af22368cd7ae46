-- Requests for wrk, the same for each store: BENCH_STORE is matrixkv or etcd, BENCH_OP set or get. Keys and values follow
-- from a number, so that each value that is read can be checked. BENCH_LOAD=1 writes each key once, in order.
local store, op = os.getenv("BENCH_STORE"), os.getenv("BENCH_OP")
local addresses = {}
for address in os.getenv("BENCH_NODES"):gmatch("[^,]+") do addresses[#addresses + 1] = address end
local keys, is_load = tonumber(os.getenv("BENCH_KEYS")), os.getenv("BENCH_LOAD") == "1"

local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
local function base64(text)
    local out = {}
    for at = 1, #text, 3 do
        local a, b, c = text:byte(at, at + 2)
        local bits = a * 65536 + (b or 0) * 256 + (c or 0)
        for shift = 3, 0, -1 do
            local sextet = math.floor(bits / 64 ^ shift) % 64 + 1
            out[#out + 1] = alphabet:sub(sextet, sextet)
        end
        if not b then out[#out - 1] = "=" end
        if not c then out[#out] = "=" end
    end
    return table.concat(out)
end

-- Eight digits 8 to 128 times, and the same as base64: three times eight bytes are 32 characters.
local function value_of(n)
    local piece, times = string.format("%08d", n * 7919 % 99999989), 8 + n * 31 % 121
    if store ~= "etcd" then return piece:rep(times) end
    return base64(piece:rep(3)):rep(math.floor(times / 3)) .. base64(piece:rep(times % 3))
end

local requests, expected = {}, {}
local function prepare()
    for n = 0, keys - 1 do
        local key, value = string.format("bench%09d", n), value_of(n)
        local path, body
        if store == "etcd" then
            key = base64(key)
            path = op == "set" and "/v3/kv/put" or "/v3/kv/range"
            body = op == "set" and '{"key":"' .. key .. '","value":"' .. value .. '"}' or '{"key":"' .. key .. '"}'
            requests[n] = wrk.format("POST", path, { ["content-type"] = "application/json" }, body)
        elseif op == "set" then
            requests[n] = wrk.format("POST", "/set", nil, '{"key":"' .. key .. '","value":"' .. value .. '"}')
        else
            requests[n] = wrk.format("GET", "/get?key=" .. key)
        end
        expected[key] = value
    end
end

local count = 0
function setup(thread)
    count = count + 1
    local host, port = addresses[(count - 1) % #addresses + 1]:match("(.*):(%d+)")
    thread.addr = wrk.lookup(host, port)[1]
    thread:set("number", count)
    thread:set("wrong", 0)
    threads = threads or {}
    threads[#threads + 1] = thread
end

-- wrk starts each thread as soon as its requests are prepared, and its clock after the last one. Requests from before would count
-- as well, so all threads wait for a file that the last one creates.
local ffi, start_file = require("ffi"), os.getenv("BENCH_START_FILE")
ffi.cdef("int usleep(unsigned);")
local function wait_for_all_threads()
    for _ = 1, 60000 do
        if io.open(start_file) then return end
        ffi.C.usleep(1000)
    end
end

local next_key, calls
function init()
    prepare()
    math.randomseed(number)
    next_key = number - 1
    -- wrk asks the first thread for a request that it does not send, before it prepares the others.
    calls = number == 1 and -1 or 0
    if number == tonumber(os.getenv("BENCH_THREADS")) then io.open(start_file, "w"):close() end
end

function request()
    calls = calls + 1
    if calls == 1 then wait_for_all_threads() end
    if is_load then
        next_key = (next_key + #addresses) % keys
        return requests[next_key]
    end
    return requests[math.random(0, keys - 1)]
end

-- The text from `start` to the next quote. A pattern would take more CPU, which the client shares with the stores.
local function field(body, start)
    local _, before = body:find(start, 1, true)
    local after = before and body:find('"', before + 1, true)
    return after and body:sub(before + 1, after - 1)
end

function response(status, headers, body)
    if status ~= 200 then
        wrong = wrong + 1
    elseif op == "get" then
        local key, value = field(body, '"key":"'), field(body, '"value":"')
        if not key or not value or expected[key] ~= value then wrong = wrong + 1 end
    end
end

function done(summary, latency)
    local errors, bad = summary.errors, 0
    for _, thread in ipairs(threads) do bad = bad + thread:get("wrong") end
    bad = bad + errors.connect + errors.read + errors.write + errors.timeout
    local ms = function(part) return latency:percentile(part) / 1000 end
    local rate = summary.requests / (summary.duration / 1e6)
    io.write(string.format("RESULT %d %d %.3f %.3f %.3f %d\n", summary.requests, rate, ms(50), ms(99), ms(99.9), bad))
end
