//! The table of Coracle's gRPC services. Routing, authorization, health checks and reflection all read it.

use std::{convert::Infallible, sync::Arc};

use coracle::client::pb::{
    authentication_server::{self, AuthenticationServer},
    cluster_server::{self, ClusterServer},
    diagnostics_server::{self, DiagnosticsServer},
    inspection_server::{self, InspectionServer},
    key_value_store_server::{self, KeyValueStoreServer},
    maintenance_server::{self, MaintenanceServer},
    metadata_server::{self, MetadataServer},
    monitoring_server::{self, MonitoringServer},
    problems_server::{self, ProblemsServer},
    scope_server::{self, ScopeServer},
    space_server::{self, SpaceServer},
    stale_backup_server::{self, StaleBackupServer},
    typed_machine_server::{self, TypedMachineServer},
    upgrades_server::{self, UpgradesServer},
    users_server::{self, UsersServer},
    verification_server::{self, VerificationServer},
};
use tonic::{
    body::Body,
    codegen::{BoxFuture, Service as _, http},
};

use super::{
    gate::Right,
    health,
    quota::MeteredBody,
    service::Api,
    spool::RequestBody,
    users::{self, UsersService},
};

pub(super) type HttpRequest = http::Request<MeteredBody<RequestBody>>;
pub(super) type HttpFuture = BoxFuture<http::Response<Body>, Infallible>;

/// A service that a cluster member offers.
pub(super) struct Route {
    pub(super) name: &'static str,
    /// The permission needed for every method that is not in `exceptions`.
    right: Right,
    exceptions: &'static [(&'static str, Right)],
    /// The methods that stream their response.
    streams: &'static [&'static str],
    /// Whether health checks require the node to be ready, rather than just running.
    pub(super) needs_leader: bool,
    pub(super) serve: fn(&Api, HttpRequest) -> HttpFuture,
}

/// Passes a request to a generated server. These only wrap an `Arc`, so each request gets its own.
macro_rules! serve {
    (key_value: $server:ident) => {
        |api, request| {
            let max = api.kv.limits.message_bytes_max;
            let server = $server::from_arc(Arc::clone(&api.kv));
            server.max_decoding_message_size(max).max_encoding_message_size(max).call(request)
        }
    };
    ($server:ident, |$api:ident| $handler:expr) => {
        |$api, request| {
            $server::from_arc($handler).max_decoding_message_size($api.kv.limits.message_bytes_max).call(request)
        }
    };
}

/// The busiest services come first, because lookups scan the table. For keys, the store checks the user's roles.
pub(super) static ROUTES: [Route; 16] = [
    Route {
        streams: &["Pipeline", "Watch", "WatchMany"],
        needs_leader: true,
        ..Route::new(key_value_store_server::SERVICE_NAME, Right::User, serve!(key_value: KeyValueStoreServer))
    },
    Route {
        streams: &["Pipeline", "Wait"],
        needs_leader: true,
        ..Route::new(
            typed_machine_server::SERVICE_NAME,
            Right::User,
            serve!(TypedMachineServer, |api| api.typed.clone()),
        )
    },
    Route {
        exceptions: &[
            ("Status", Right::User),
            ("Members", Right::User),
            ("Weaken", Right::Node),
            ("Snapshot", Right::Node),
        ],
        ..Route::new(cluster_server::SERVICE_NAME, Right::Cluster, serve!(ClusterServer, |api| api.cluster.clone()))
    },
    Route::new(metadata_server::SERVICE_NAME, Right::User, serve!(MetadataServer, |api| api.cluster.clone())),
    Route::new(inspection_server::SERVICE_NAME, Right::User, serve!(InspectionServer, |api| api.cluster.clone())),
    Route {
        exceptions: &[("ListClients", Right::Node)],
        ..Route::new(
            diagnostics_server::SERVICE_NAME,
            Right::User,
            serve!(DiagnosticsServer, |api| api.cluster.clone()),
        )
    },
    Route::new(problems_server::SERVICE_NAME, Right::User, serve!(ProblemsServer, |api| api.cluster.clone())),
    Route::new(scope_server::SERVICE_NAME, Right::User, serve!(ScopeServer, |api| api.cluster.clone())),
    Route::new(upgrades_server::SERVICE_NAME, Right::User, serve!(UpgradesServer, |api| api.cluster.clone())),
    Route::new(monitoring_server::SERVICE_NAME, Right::User, serve!(MonitoringServer, |api| api.cluster.clone())),
    Route {
        name: users_server::SERVICE_NAME,
        right: Right::Users,
        exceptions: &[],
        streams: &[],
        needs_leader: true,
        serve: |api, request| {
            UsersServer::new(UsersService(api.access.clone()))
                .max_decoding_message_size(users::REQUEST_BYTES_MAX)
                .call(request)
        },
    },
    Route {
        exceptions: &[("ChangePassword", Right::Password)],
        needs_leader: true,
        ..Route::new(
            authentication_server::SERVICE_NAME,
            Right::Cluster,
            serve!(AuthenticationServer, |api| Arc::new(UsersService(api.access.clone()))),
        )
    },
    Route {
        exceptions: &[("Usage", Right::User), ("Defragment", Right::Node)],
        ..Route::new(space_server::SERVICE_NAME, Right::Cluster, serve!(SpaceServer, |api| api.cluster.clone()))
    },
    Route {
        exceptions: &[("Start", Right::Cluster)],
        ..Route::new(
            verification_server::SERVICE_NAME,
            Right::User,
            serve!(VerificationServer, |api| api.cluster.clone()),
        )
    },
    Route {
        exceptions: &[("Backup", Right::Backup), ("LogEnd", Right::Node), ("SetLogLevel", Right::Node)],
        streams: &["Backup", "ReadState"],
        ..Route::new(
            maintenance_server::SERVICE_NAME,
            Right::Cluster,
            serve!(MaintenanceServer, |api| api.maintenance.clone()),
        )
    },
    Route {
        streams: &["Backup"],
        ..Route::new(
            stale_backup_server::SERVICE_NAME,
            Right::StaleBackup,
            serve!(StaleBackupServer, |api| api.maintenance.clone()),
        )
    },
];

impl Route {
    /// Creates a route for a service that needs no leader, and whose methods are all unary and require `right`.
    const fn new(name: &'static str, right: Right, serve: fn(&Api, HttpRequest) -> HttpFuture) -> Route {
        Route { name, right, exceptions: &[], streams: &[], needs_leader: false, serve }
    }

    /// Returns the service and the method that a request path names.
    pub(super) fn find(path: &str) -> Option<(&'static Route, &str)> {
        ROUTES.iter().find_map(|route| Some((route, method_of(route.name, path)?)))
    }

    pub(super) fn right(&self, method: &str) -> Right {
        self.exceptions.iter().find(|(name, _)| *name == method).map_or(self.right, |(_, right)| *right)
    }
}

/// Returns whether a request path names a method that streams its response, in any of the port's APIs.
pub(super) fn is_stream(path: &str) -> bool {
    #[cfg(feature = "etcd")]
    if coracle_etcd::is_etcd_path(path) {
        return coracle_etcd::is_stream(path);
    }
    Route::find(path).map_or_else(|| health::is_stream(path), |(route, method)| route.streams.contains(&method))
}

/// Returns the method name if the request path belongs to `service`.
pub(super) fn method_of<'a>(service: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix('/')?.strip_prefix(service)?.strip_prefix('/')
}

#[cfg(test)]
mod tests {
    use coracle::client::pb;
    use prost::Message;

    use super::*;

    /// The parts of `google.protobuf.FileDescriptorSet` that describe services.
    #[derive(Message)]
    struct Files {
        #[prost(message, repeated, tag = "1")]
        files: Vec<File>,
    }

    #[derive(Message)]
    struct File {
        #[prost(message, repeated, tag = "6")]
        services: Vec<Service>,
    }

    #[derive(Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        methods: Vec<Method>,
    }

    #[derive(Message)]
    struct Method {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(bool, tag = "6")]
        streams_response: bool,
    }

    #[test]
    fn table_matches_the_proto_files() {
        let files = Files::decode(pb::FILE_DESCRIPTOR_SET).unwrap().files;
        // Only a node without a cluster serves `Bootstrap`.
        let services: Vec<_> =
            files.iter().flat_map(|file| &file.services).filter(|it| it.name != "Bootstrap").collect();
        assert_eq!(services.len(), ROUTES.len());
        for Service { name, methods } in services {
            let (route, _) = Route::find(&format!("/coracle.v1.{name}/")).expect(name);
            for method in methods {
                let is_stream = route.streams.contains(&&*method.name);
                assert_eq!(is_stream, method.streams_response, "{name}/{}", method.name);
            }
            for (exception, _) in route.exceptions {
                assert!(methods.iter().any(|method| method.name == *exception), "{name}/{exception}");
            }
        }
    }

    #[test]
    fn path_belongs_to_the_service_with_its_prefix() {
        assert_eq!(method_of("coracle.v1.Users", "/coracle.v1.Users/List"), Some("List"));
        for other in
            ["/coracle.v1.Users", "/coracle.v1.Users2/List", "coracle.v1.Users/List", "/coracle.v1.Cluster/Join"]
        {
            assert_eq!(method_of("coracle.v1.Users", other), None, "{other}");
        }
    }
}
