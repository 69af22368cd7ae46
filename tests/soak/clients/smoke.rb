# usage: smoke.rb PORT USER TOKEN. The commands of a small program, with redis-rb.
require "redis"

def check(what, holds)
  abort what unless holds
end

port, user, token = ARGV
store = Redis.new(port: port.to_i, username: user, password: token)

key, bytes = "app:\xff\0".b, "\xff\xfe\0\r\n\x80".b
store.set(key, bytes)
check("bytes", store.get(key).b == bytes)

check("SET XX", store.set("app:text", "no", xx: true) == false)
check("SET NX", store.set("app:text", "one", nx: true, ex: 100) == true)
check("SET NX again", store.set("app:text", "two", nx: true) == false)
check("TTL", store.ttl("app:text").between?(91, 100))
check("APPEND", store.append("app:text", " more") == 8)
check("EXPIRE", store.expire("app:text", 1000) && store.ttl("app:text") > 900)

check("INCR", store.incr("app:number") == 1)
store.mset("app:a", 1, "app:b", 2)
check("MGET", store.mget("app:a", "app:missing", "app:b") == ["1", nil, "2"])

numbers = store.pipelined { |pipeline| 100.times { pipeline.incr("app:number") } }
check("a pipeline", numbers == (2..101).to_a)

found = store.scan_each(match: "app:*", count: 2).to_a
check("SCAN", found.size == 5)
check("DEL", store.del(*found, "app:missing") == 5)

store.set("app:short", "one", px: 100)
sleep 0.01 while store.get("app:short")
begin
  abort "LPUSH returned #{store.lpush("app:list", "one")}"
rescue Redis::CommandError => error
  check("an error", error.message.include?("unknown command 'lpush'"))
end
store.close
