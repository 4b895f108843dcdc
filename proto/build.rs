//! Compiles the `.proto` files with protox: no protoc is needed on the machine.
use prost::Message;
use std::{env, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "proto/access.proto",
        "proto/api.proto",
        "proto/backups.proto",
        "proto/metrics.proto",
        "proto/netd.proto",
        "proto/network.proto",
        "proto/peer.proto",
        "proto/settings.proto",
        "proto/recovery.proto",
        "proto/volumes.proto",
    ];
    let fds = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), fds.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").compile_fds(fds)?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
