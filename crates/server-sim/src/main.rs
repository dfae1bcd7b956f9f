//! Simulates whole Coracle servers. See "The server simulator" in `docs/internals/testing.md`.

cfg_if::cfg_if! {
    if #[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))] {
        mod addresses;
        mod application;
        mod batch;
        mod bucket;
        mod bugs;
        mod bulk_writes;
        mod child;
        mod clients;
        mod cluster;
        mod diagnosis;
        mod efficiency;
        mod faults;
        mod mistakes;
        mod network;
        mod node;
        mod os;
        mod options;
        mod probes;
        mod restore;
        mod run;
        mod service;
        mod shape;
        mod swaps;
        mod trace;
        mod wall_clocks;
        mod workloads;

        fn main() -> anyhow::Result<std::process::ExitCode> {
            batch::main()
        }
    } else {
        fn main() -> Result<(), &'static str> {
            Err("the server simulator needs 64-bit Linux with the GNU C library")
        }
    }
}
