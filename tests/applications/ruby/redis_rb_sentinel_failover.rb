# redis-rb's Sentinel client finds a live node by itself.
require "io/wait"
require_relative "_common"

client = Redis.new(SENTINEL.dup)
acknowledged = []
number = 0
write = lambda do
  client.sadd("numbers", [number += 1])
  acknowledged.push(number.to_s).size
rescue Redis::BaseError => e
  warn e.message
  acknowledged.size
end

wait_until("the first writes") { write.call >= 10 }
puts "underway"
wait_until("a node is killed") { write.call && $stdin.ready? }
goal = acknowledged.size + 20
wait_until("writes after the failover") { write.call >= goal }
lost = acknowledged - client.smembers("numbers")
abort "lost: #{lost}" unless lost.empty?
