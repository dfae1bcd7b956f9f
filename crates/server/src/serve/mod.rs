//! `coracle serve`: adds the Redis port and etcd's API to a node.

pub(crate) mod allocator;

use std::net::SocketAddr;

use clap::{Args, ValueEnum};
use coracle_app::internal::{Extension, ServeArgs, with_option};
use coracle_service::Builder;

use crate::common::{
    exit::{Code, Failure, Outcome},
    parse,
};

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    #[command(flatten)]
    pub(crate) node: ServeArgs,
    #[command(flatten)]
    pub(crate) protocols: ProtocolArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Redis and etcd clients")]
pub(crate) struct ProtocolArgs {
    /// Serve Redis clients on this address, such as 127.0.0.1. The port defaults to 9690. Disabled unless set
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse::redis_socket)]
    redis: Option<SocketAddr>,
    /// Kind of Redis server that --redis presents. Use the same mode on all nodes. Default: standalone with
    /// --redis-sentinel, otherwise combined
    #[arg(long, value_enum, value_name = "MODE", requires = "redis")]
    redis_mode: Option<RedisMode>,
    /// Serve Redis Sentinel clients on this address, such as 127.0.0.1. The port defaults to 9890. Nodes other than the
    /// master then report the replica role, but still accept writes. Disabled unless set
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse::sentinel_socket, requires = "redis")]
    redis_sentinel: Option<SocketAddr>,
    /// Redis address to give to Sentinel and Cluster clients, if different from --redis
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::host_and_port, requires = "redis")]
    advertise_redis: Option<(String, u16)>,
    /// Sentinel address to give to Sentinel clients. Default: --redis-sentinel, with the host from --advertise-redis if
    /// that is set
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::host_and_port, requires = "redis_sentinel")]
    advertise_redis_sentinel: Option<(String, u16)>,
    /// Master name that Sentinel clients ask for. Default: mymaster
    #[arg(long, value_name = "NAME", value_parser = parse::master_name, requires = "redis")]
    redis_master_name: Option<String>,
    /// Refuse Lua scripts and functions on the Redis port. Use the same setting on all nodes
    #[arg(long, requires = "redis")]
    no_redis_scripting: bool,
    /// Also serve etcd's v3 API on --api, and enable the cluster's history (see `coracle history --help`)
    #[arg(long)]
    etcd: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RedisMode {
    /// A single server with 16 databases
    Standalone,
    /// A Redis Cluster with one shard and one database
    Cluster,
    /// A single server, a cluster and a Sentinel at once, which some clients misdetect
    Combined,
}

impl ProtocolArgs {
    /// Checks the options, and returns what they add to the node.
    pub(crate) fn extension(self, node: &ServeArgs) -> Outcome<Extension> {
        // Redis has no Sentinel for a cluster either.
        if self.redis_mode == Some(RedisMode::Cluster) && self.redis_sentinel.is_some() {
            let failure = Failure::new(Code::Usage, "--redis-sentinel cannot be used with --redis-mode cluster");
            let text = "Cluster clients find the master without Sentinel. For Sentinel clients, use standalone mode:";
            return Err(failure.steps(text, [with_option(node, "redis-mode", "standalone")]));
        }
        let ports = [("--redis", self.redis), ("--redis-sentinel", self.redis_sentinel)];
        let ports = ports.into_iter().filter_map(|(option, address)| Some((option, address?))).collect();
        Ok(Extension { ports, configure: Box::new(move |server| self.configure(server)), task: None })
    }

    fn configure(&self, mut server: Builder) -> Builder {
        if let Some(address) = self.redis {
            server = server.redis(address).redis_scripting(!self.no_redis_scripting);
        }
        if let Some(mode) = self.redis_mode {
            server = server.redis_mode(match mode {
                RedisMode::Standalone => coracle_service::RedisMode::Standalone,
                RedisMode::Cluster => coracle_service::RedisMode::Cluster,
                RedisMode::Combined => coracle_service::RedisMode::Combined,
            });
        }
        if let Some(address) = self.redis_sentinel {
            server = server.redis_sentinel(address);
        }
        if let Some((host, port)) = &self.advertise_redis_sentinel {
            server = server.advertise_redis_sentinel(host, *port);
        }
        if let Some((host, port)) = &self.advertise_redis {
            server = server.advertise_redis(host, *port);
        }
        if let Some(name) = &self.redis_master_name {
            server = server.redis_master_name(name);
        }
        server.etcd(self.etcd)
    }
}

#[cfg(test)]
mod tests {
    use coracle_app::internal::plaintext;

    use super::*;
    use crate::cli::{Cli, Command};

    fn check(options: &str) -> Outcome {
        let line = format!("coracle serve /ip4/127.0.0.1/tcp/9490 {options}");
        let cli = Cli::read(&Vec::from_iter(line.split_whitespace().map(Into::into)), &|_| None).unwrap();
        let Command::Serve(args) = cli.command else { panic!("{:?}", cli.command) };
        plaintext(&args.node, &args.protocols.extension(&args.node)?.ports)
    }

    #[test]
    fn cluster_mode_has_no_sentinel_port() {
        let line = "--redis 127.0.0.1 --redis-sentinel 127.0.0.1 --redis-mode";
        check(&format!("{line} combined")).unwrap();
        let failure = check(&format!("{line} cluster")).unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("--redis-mode standalone"), "{failure}");
    }

    #[test]
    fn redis_clients_on_other_machines_require_tls_or_insecure() {
        for ports in ["--redis 0.0.0.0", "--redis 127.0.0.1 --redis-sentinel 0.0.0.0"] {
            let failure = check(ports).unwrap_err();
            assert!(failure.code == Code::Configuration && failure.to_string().contains("--insecure"), "{failure}");
            check(&format!("{ports} --insecure")).unwrap();
            #[cfg(feature = "tls")]
            check(&format!("{ports} --api-tls --tls-ca ca.pem --tls-cert a.pem --tls-key a.key")).unwrap();
        }
    }
}
