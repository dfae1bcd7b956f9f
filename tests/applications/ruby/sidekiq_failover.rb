# Sidekiq knows only the Sentinel addresses, and must process every acknowledged job while nodes are killed.
#
# The exception is a job that BRPOP has removed on a node that dies before it replies, so these pops are counted.
require "sidekiq"
require "sidekiq/api"
require_relative "_common"

JOBS = Integer(ENV.fetch("JOBS"))
PRODUCERS = 8
# The worker appends a line for each job and for each interrupted pop.
JOURNAL = File.open("journal", "a").tap { |file| file.sync = true }
INTERRUPTED = "interrupted"

Sidekiq.logger.level = Logger::WARN
Sidekiq.configure_client { |config| config.redis = SENTINEL.merge(size: PRODUCERS) }
Sidekiq.configure_server { |config| config.redis = SENTINEL.dup }

# Observes the pops whose connection breaks before the reply. redis-rb hides these by reconnecting.
module InterruptedPops
  def write(command)
    @is_popping = command.first == :brpop
    super
  end

  def read
    super
  rescue SystemCallError, IOError
    JOURNAL.write("#{INTERRUPTED}\n") if @is_popping
    @is_popping = false
    raise
  end
end
Redis::Connection::Ruby.prepend(InterruptedPops)

class Numbered
  include Sidekiq::Worker

  def perform(number)
    JOURNAL.write("#{number}\n")
  end
end

def produce(producer)
  numbers = producer.step(by: PRODUCERS)
  Array.new(JOBS.fdiv(PRODUCERS).ceil) do
    number = nil
    wait_until("a job is acknowledged") do
      Numbered.perform_async(number = numbers.next)
    rescue Redis::BaseError => e
      warn e.message
    end
    number.to_s
  end
end

def queue_empty?
  Sidekiq::Queue.new.size.zero?
rescue Redis::BaseError
  false
end

# Waits until the worker has been idle for longer than a node retries a pop, unless all jobs have arrived.
def drain(acknowledged)
  missing = changed = nil
  until missing&.zero? && queue_empty?
    now = (acknowledged - File.readlines("journal", chomp: true)).size
    missing, changed = now, Time.now if now != missing
    break if Time.now - changed > 25

    sleep 0.5
  end
end

if $PROGRAM_NAME == __FILE__
  acknowledged = with_sidekiq("--concurrency", "10", "--environment", "production") do
    producers = Array.new(PRODUCERS) { |producer| Thread.new { produce(producer) } }
    wait_until("the first job runs") { JOURNAL.size.positive? }
    puts "underway"
    producers.flat_map(&:value).tap { |numbers| drain(numbers) }
  end
  runs = File.readlines("journal", chomp: true).tally
  interrupted = runs.delete(INTERRUPTED) || 0
  lost = acknowledged.count { |number| !runs.key?(number) }
  puts "result: #{acknowledged.size} acknowledged, #{runs.size} processed, " \
       "#{runs.count { |_, count| count > 1 }} duplicated, #{lost} lost, #{interrupted} BRPOPs in flight on killed nodes"
  abort "more jobs were lost than pops were interrupted" if lost > interrupted
end
