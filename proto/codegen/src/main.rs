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
    /// Whether to generate a constructor `connect` for clients. `Peer` has a call of that name.
    connects: bool,
}

/// Messages whose oneofs were exhaustive in version 0.1.0, and so can never gain a variant.
const EXHAUSTIVE: [&str; 4] = ["Op", "Call", "Answer", "Error"];

const INTERFACES: [Interface; 2] = [
    Interface {
        code: "crates/proto/src/pb/client.rs",
        descriptors: Some("crates/proto/src/pb/client.binpb"),
        protos: &[
            "coracle/v1/kv.proto",
            "coracle/v1/store.proto",
            "coracle/v1/cluster.proto",
            "coracle/v1/bootstrap.proto",
            "coracle/v1/metadata.proto",
            "coracle/v1/users.proto",
            "coracle/v1/maintenance.proto",
            "coracle/v1/monitoring.proto",
            "coracle/v1/space.proto",
            "coracle/v1/verification.proto",
        ],
        open: &["coracle/v1/kv.proto", "coracle/v1/store.proto"],
        connects: true,
    },
    Interface {
        code: "crates/proto/src/pb/peer.rs",
        descriptors: None,
        protos: &["coracle/v1/raft.proto"],
        open: &[],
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

impl Interface {
    /// Returns the generated files with their contents.
    fn generate(&self) -> Result<Vec<(&'static str, Vec<u8>)>> {
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let mut descriptors = protox::compile(self.protos, [root().join("proto")])?;
        let mut builder = tonic_prost_build::configure().bytes(".").codec_path("crate::codec::Bounded");
        let open = descriptors.file.iter().filter(|file| self.open.contains(&file.name()));
        for message in open.flat_map(|file| &file.message_type).filter(|message| !EXHAUSTIVE.contains(&message.name()))
        {
            builder = builder.enum_attribute(format!(".coracle.v1.{}", message.name()), "#[non_exhaustive]");
        }
        builder.build_transport(self.connects).out_dir(&folder).compile_fds(descriptors.clone())?;
        let code = fs::read(folder.path().join("coracle.v1.rs")).context("no code was generated")?;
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
    fn stubs_for_go_and_java_have_packages() {
        for interface in &INTERFACES {
            for file in protox::compile(interface.protos, [root().join("proto")]).unwrap().file {
                let options = file.options.clone().unwrap_or_default();
                assert_eq!(options.java_package(), "io.github.coracle_rs.v1", "{}", file.name());
                assert!(options.go_package().ends_with("/proto/coracle/v1;coraclev1"), "{}", file.name());
            }
        }
    }
}
