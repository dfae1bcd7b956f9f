# Server addresses and helpers. xtask/src/compat/mod.rs describes the environment variables.
require "redis"

$stdout.sync = true
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)

URLS = ENV.fetch("REDIS_PORTS").split(",").map { |port| "redis://127.0.0.1:#{port}" }
SENTINEL = {
  url: "redis://#{ENV.fetch("MASTER_NAME")}",
  sentinels: ENV.fetch("SENTINEL_PORTS").split(",").map { |port| { host: "127.0.0.1", port: port.to_i } },
  role: :master
}.freeze

def wait_until(condition)
  deadline = Time.now + 60
  until yield
    raise "timed out: #{condition}" if Time.now > deadline

    sleep 0.02
  end
end

# Runs the block beside a Sidekiq process that loads the current program.
def with_sidekiq(*arguments)
  pid = spawn("sidekiq", "--require", File.expand_path($PROGRAM_NAME), *arguments, in: File::NULL)
  yield
ensure
  Process.kill("KILL", pid) && Process.wait(pid) if pid
end
