# Sidekiq's queues, scheduled jobs, dead set and statistics, with the worker on another node.
require "sidekiq"
require "sidekiq/api"
require_relative "_common"

Sidekiq.configure_client { |config| config.redis = { url: URLS[0] } }
Sidekiq.configure_server do |config|
  config.redis = { url: URLS[1] }
  config.options[:poll_interval_average] = 0.5
end

class Invoice
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform(amount)
    raise ArgumentError, "planned failure" if amount.negative?

    Sidekiq.redis { |redis| redis.incrby("revenue", amount) }
  end
end

if $PROGRAM_NAME == __FILE__
  Sidekiq::Client.push_bulk("class" => Invoice, "args" => [[1], [20], [-1]])
  Invoice.perform_in(0.5, 300)
  abort "wrong queue sizes" unless [Sidekiq::Queue.new.size, Sidekiq::ScheduledSet.new.size] == [3, 1]
  with_sidekiq do
    wait_until("all jobs run") { Redis.new(url: URLS[2]).get("revenue") == "321" }
    wait_until("the failed job is in the dead set") { Sidekiq::DeadSet.new.map(&:args) == [[-1]] }
    wait_until("the heartbeat reports the jobs") do
      stats = Sidekiq::Stats.new
      [stats.processed, stats.failed, stats.processes_size] == [4, 1, 1]
    end
  end
end
