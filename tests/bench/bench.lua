-- Requests for wrk, the same for each store, and the same as those of grpc.c. BENCH_OP is set, get, mixed (half and half)
-- or scan. `load` writes each key once, and `age` writes as many random keys. A value follows from its key, so that each
-- one that is read can be checked. With BENCH_SKEWED=1 half of the requests go to a thousandth of the keys.
-- A transaction demands that a key exists, and writes it and a second one, with half a value each. The second key is in the
-- same half of the keys for txn-one, and in the other half for txn-two. txn-hot is as txn-two, and its first key is always 0.
local is_etcd, op = os.getenv("BENCH_STORE") == "etcd", os.getenv("BENCH_OP")
local keys, thread_count = tonumber(os.getenv("BENCH_KEYS")), tonumber(os.getenv("BENCH_THREADS"))
local power = os.getenv("BENCH_SKEWED") == "1" and 10 or 1
local VALUES, SCAN_ROWS, PRIME = 997, 100, 7919
local addresses = {}
for address in os.getenv("BENCH_NODES"):gmatch("[^,]+") do addresses[#addresses + 1] = address end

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
local encode = is_etcd and base64 or tostring

-- A key is "bench-" and nine digits. Three bytes are four characters of base64, so its parts are encoded one by one.
local prefix, triples, numbers, values = encode("bench-"), {}, {}, {}
for n = 0, 999 do
    triples[n] = encode(string.format("%03d", n))
    numbers[triples[n]] = n
end
for n = 0, VALUES - 1 do values[n] = encode(string.format("%08d", n * PRIME):rep(125)) end
local function key_of(n) return prefix .. triples[math.floor(n / 1e6)] .. triples[math.floor(n / 1e3) % 1000] .. triples[n % 1000] end
local function number_of(key)
    local n, width = 0, #triples[0]
    for at = #prefix + 1, #key, width do n = n * 1000 + (numbers[key:sub(at, at + width - 1)] or 0 / 0) end
    return n
end

local function post(path, body) return "POST " .. path .. " HTTP/1.1\r\nHost: bench\r\nContent-Length: " .. #body .. "\r\n\r\n" .. body end
local function fetch(path) return "GET " .. path .. " HTTP/1.1\r\nHost: bench\r\n\r\n" end
local function set(n) return post(is_etcd and "/v3/kv/put" or "/set", '{"key":"' .. key_of(n) .. '","value":"' .. values[n % VALUES] .. '"}') end
local function get(n) return is_etcd and post("/v3/kv/range", '{"key":"' .. key_of(n) .. '"}') or fetch("/get?key=" .. key_of(n)) end
local function scan(n)
    n = math.min(n, keys - SCAN_ROWS)
    local first, last = key_of(n), key_of(n + SCAN_ROWS)
    return is_etcd and post("/v3/kv/range", '{"key":"' .. first .. '","range_end":"' .. last .. '"}')
        or fetch("/scan?start=" .. first .. "&end=" .. last .. "&limit=" .. SCAN_ROWS)
end

local halves = {}
for n = 0, VALUES - 1 do halves[n] = encode(string.format("%08d", n * PRIME):rep(125):sub(1, 500)) end
local function put(n)
    local pair = '"key":"' .. key_of(n) .. '","value":"' .. halves[n % VALUES] .. '"'
    return is_etcd and '{"request_put":{' .. pair .. '}}' or '{"op":"set",' .. pair .. '}'
end
local function txn(n)
    local half = keys / 2
    if op == "txn-hot" then n = 0 end
    local start = (n < half) == (op == "txn-one") and 0 or half
    local puts = put(n) .. "," .. put(start + (n + math.random(half - 1)) % half)
    return is_etcd and post("/v3/kv/txn", '{"compare":[{"key":"' .. key_of(n) .. '","result":"GREATER","version":"0"}],"success":[' .. puts .. ']}')
        or post("/txn", '{"if":[{"key":"' .. key_of(n) .. '","exists":true}],"then":[' .. puts .. ']}')
end
local is_txn, THEN = op:sub(1, 3) == "txn", is_etcd and '"succeeded":true' or '"branch":"then"'

local threads = {}
function setup(thread)
    local host, port = addresses[#threads % #addresses + 1]:match("(.*):(%d+)")
    thread.addr = wrk.lookup(host, port)[1]
    thread:set("number", #threads)
    thread:set("wrong", 0)
    threads[#threads + 1] = thread
end

local sent, answered = 0, 0
function init() math.randomseed(os.time() * 3 + number) end

function request()
    sent = sent + 1
    -- wrk asks the first thread for one request that it does not send, so key 0 comes second.
    if op == "load" then return set(((sent - 2) * thread_count + number) % keys) end
    local n = math.floor(math.random() ^ power * keys) * PRIME % keys
    if is_txn then return txn(n) end
    if op == "scan" then return scan(n) end
    return (op == "get" or op == "mixed" and sent % 2 == 0) and get(n) or set(n)
end

-- The text from `start` to the next quote, and its end. A pattern would take more CPU, which the client shares with the stores.
local function field(body, start, from)
    local _, before = body:find(start, from, true)
    local after = before and body:find('"', before + 1, true)
    return after and body:sub(before + 1, after - 1), after
end

-- The number of rows with the right value, or -1 if one has another.
local function right_rows(body)
    local rows, key, value, at = 0, nil, nil, 1
    while true do
        key, at = field(body, '"key":"', at)
        if key then value, at = field(body, '"value":"', at) end
        if not at then return rows end
        if value ~= values[number_of(key) % VALUES] then return -1 end
        rows = rows + 1
    end
end

-- wrk ends at its time or at SIGINT. The threads of a load count themselves in the environment, which they share.
local ffi = require("ffi")
ffi.cdef("int setenv(const char *, const char *, int); int getpid(void); int kill(int, int);")
local function end_load()
    ffi.C.setenv("BENCH_LOADED_" .. number, "1", 1)
    for other = 0, thread_count - 1 do
        if not os.getenv("BENCH_LOADED_" .. other) then return end
    end
    ffi.C.kill(ffi.C.getpid(), 2)
end

function response(status, headers, body)
    answered = answered + 1
    if is_txn then
        if status ~= 200 or not body:find(THEN, 1, true) then wrong = wrong + 1 end
        return
    end
    local is_set = op ~= "get" and op ~= "scan" and #body < 500
    if status ~= 200 or not is_set and right_rows(body) ~= (op == "scan" and SCAN_ROWS or 1) then wrong = wrong + 1 end
    if (op == "load" or op == "age") and answered == math.ceil(keys / thread_count) + 1000 then end_load() end
end

function done(summary, latency)
    local errors = summary.errors
    local bad = errors.connect + errors.read + errors.write + errors.timeout
    for _, thread in ipairs(threads) do bad = bad + thread:get("wrong") end
    local ms = function(part) return latency:percentile(part) / 1000 end
    local rate = summary.requests / (summary.duration / 1e6)
    io.write(string.format("RESULT %d %d %.3f %.3f %d\n", summary.requests, rate, ms(50), ms(99), bad))
end
