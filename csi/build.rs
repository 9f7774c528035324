//! Compiles `proto/csi.proto` without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    Ok(tonic_prost_build::configure().build_client(false).compile_fds(protox::compile(["csi.proto"], ["proto"])?)?)
}
