//! `cargo xtask proto`: generates Rust code from the files in `proto/`.
//!
//! The output is committed, so building Coracle needs neither `protoc` nor the 32 crates that replace it here.
#![allow(clippy::print_stdout, reason = "a command line tool answers on standard output")]

use std::{fs, path::Path};

use anyhow::{Context, Result};
use protox::prost::Message;

/// An interface: a module of `coracle-proto`.
struct Interface {
    /// File of the generated code, relative to the workspace.
    code: &'static str,
    /// File of the encoded descriptors, for interfaces with reflection.
    descriptors: Option<&'static str>,
    protos: &'static [&'static str],
    /// Files whose oneofs are `#[non_exhaustive]`, apart from [`EXHAUSTIVE`].
    open: &'static [&'static str],
    /// Packages for which only the messages are generated, each as a module. If there are none, the package is
    /// `coracle.v1`, with its clients and servers.
    packages: &'static [&'static str],
    /// Whether to generate a constructor `connect` for clients. `Peer` has a call of that name.
    connects: bool,
}

/// Messages that need `Eq` and `Hash`, which prost does not derive for anything that contains a list of messages.
const HASHABLE: [&str; 4] = ["Step", "StepResult", "Transaction", "RangePage"];

const INTERFACES: [Interface; 3] = [
    Interface {
        code: "crates/proto/src/pb/client.rs",
        descriptors: Some("crates/proto/src/pb/client.binpb"),
        protos: &[
            "coracle/v1/kv.proto",
            "coracle/v1/cluster.proto",
            "coracle/v1/bootstrap.proto",
            "coracle/v1/metadata.proto",
            "coracle/v1/users.proto",
            "coracle/v1/maintenance.proto",
            "coracle/v1/monitoring.proto",
            "coracle/v1/space.proto",
            "coracle/v1/verification.proto",
            "coracle/v1/typed.proto",
        ],
        open: &["coracle/v1/kv.proto", "coracle/v1/typed.proto"],
        packages: &[],
        connects: true,
    },
    Interface {
        code: "crates/proto/src/pb/peer.rs",
        descriptors: None,
        protos: &["coracle/v1/raft.proto"],
        open: &[],
        packages: &[],
        connects: false,
    },
    Interface {
        code: "crates/proto/src/pb/etcd.rs",
        descriptors: Some("crates/proto/src/pb/etcd.binpb"),
        protos: &["etcd/kv.proto", "etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"],
        open: &[],
        packages: &["mvccpb", "etcdserverpb", "v3lockpb", "v3electionpb"],
        connects: false,
    },
];

fn main() -> Result<()> {
    for interface in &INTERFACES {
        for (file, content) in interface.generate()? {
            fs::write(root().join(file), content).with_context(|| format!("cannot write {file}"))?;
            println!("{file}");
        }
    }
    Ok(())
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Routes the unary calls in generated code through `crates/proto/src/unary.rs`.
fn share_unary_calls(code: &str) -> String {
    const CODEC: &str = "crate::codec::Bounded::default()";
    let mut parts = code.split(CODEC);
    let head = parts.next().unwrap_or_default().to_owned();
    // Each further part continues one call, up to the next call's codec.
    parts.fold(head, |code, call| {
        let shared = call
            .replace("self.inner.unary(", "crate::unary::call(&mut self.inner, ")
            .replace("grpc.unary(method, ", "grpc.unary(crate::unary::Method::new(method), ");
        code + if shared == call { CODEC } else { "crate::unary::Encoded" } + &shared
    })
}

impl Interface {
    /// Returns the generated files with their contents.
    fn generate(&self) -> Result<Vec<(&'static str, Vec<u8>)>> {
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let mut descriptors = protox::compile(self.protos, [root().join("proto")])?;
        let mut builder = tonic_prost_build::configure().bytes(".").codec_path("crate::codec::Bounded");
        let open = descriptors.file.iter().filter(|file| self.open.contains(&file.name()));
        for message in open.flat_map(|file| &file.message_type) {
            builder = builder.enum_attribute(format!(".coracle.v1.{}", message.name()), "#[non_exhaustive]");
        }
        for message in HASHABLE {
            builder = builder.type_attribute(format!(".coracle.v1.{message}"), "#[derive(Eq, Hash)]");
        }
        let has_services = self.packages.is_empty();
        let builder = builder.build_client(has_services).build_server(has_services).build_transport(self.connects);
        builder.out_dir(&folder).compile_fds(descriptors.clone())?;
        let read = |package| fs::read(folder.path().join(format!("{package}.rs"))).context("no code was generated");
        let mut code = if has_services {
            share_unary_calls(&String::from_utf8(read("coracle.v1")?)?).into_bytes()
        } else {
            b"// This file is @generated by coracle-codegen.\n".to_vec()
        };
        for package in self.packages {
            code.extend([format!("pub mod {package} {{\n").as_bytes(), &read(package)?, b"}\n"].concat());
        }
        // The comments would take several times the space of everything else.
        descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
        let descriptors = self.descriptors.map(|file| (file, descriptors.encode_to_vec()));
        Ok([(self.code, code)].into_iter().chain(descriptors).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_code_matches_the_interfaces() {
        for interface in &INTERFACES {
            for (file, content) in interface.generate().unwrap() {
                let is_same = fs::read(root().join(file)).unwrap() == content;
                assert!(is_same, "{file} differs from the code for proto/: run `cargo xtask proto`");
            }
        }
    }

    #[test]
    fn no_unary_call_instantiates_tonic() {
        for interface in &INTERFACES {
            let code = fs::read_to_string(root().join(interface.code)).unwrap();
            assert_eq!(code.matches(".unary(").count(), code.matches(".unary(crate::unary::").count());
        }
    }

    #[test]
    fn stubs_for_go_and_java_have_packages() {
        // etcd's clients bring their own stubs.
        for interface in INTERFACES.iter().filter(|interface| interface.packages.is_empty()) {
            for file in protox::compile(interface.protos, [root().join("proto")]).unwrap().file {
                let options = file.options.clone().unwrap_or_default();
                assert_eq!(options.java_package(), "io.github.coracle_rs.v1", "{}", file.name());
                assert!(options.go_package().ends_with("/proto/coracle/v1;coraclev1"), "{}", file.name());
            }
        }
    }
}
