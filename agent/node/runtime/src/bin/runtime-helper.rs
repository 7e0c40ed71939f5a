//! The program that this crate's tests use as helper. With the argument `host` it starts containers like an
//! agent, until the test kills it. With `pull`, it pulls an image for `hack/bench pull`.

use std::ffi::OsString;
use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

use runtime::{ContainerRuntime, ContainerSpec, LibcontainerRuntime, RegistryConfigs, RuntimeConfig};

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = runtime::run_helper_subcommand(&args) {
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    let text: Vec<String> = args.iter().map(|a| a.to_string_lossy().into_owned()).collect();
    let result = match &text[1..] {
        [command, dir, cgroup_root] if command == "host" => {
            start_containers_and_wait(runtime_config(&args[0], dir, cgroup_root))
        }
        [command, dir, image] if command == "pull" => pull_image(runtime_config(&args[0], dir, ""), image),
        _ => {
            eprintln!("usage: runtime-helper shim|exec|unpack|host|pull");
            return ExitCode::from(64);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("{e}");
            ExitCode::FAILURE
        }
    }
}

fn runtime_config(program: &OsString, data_dir: &str, cgroup_root: &str) -> RuntimeConfig {
    let data_dir = PathBuf::from(data_dir);
    RuntimeConfig {
        state_dir: data_dir.join("lib"),
        run_dir: data_dir.join("run"),
        cgroup_root: cgroup_root.to_owned(),
        helper_program: PathBuf::from(program),
        registries: RegistryConfigs::default(),
    }
}

#[tokio::main]
async fn pull_image(config: RuntimeConfig, name: &str) -> Result<(), Box<dyn std::error::Error>> {
    LibcontainerRuntime::open(config).await?.pull_image(name, None, None).await?;
    Ok(())
}

/// Starts the containers whose specifications are on standard input, prints `started`, and waits to be
/// killed.
fn start_containers_and_wait(config: RuntimeConfig) -> Result<(), Box<dyn std::error::Error>> {
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    let specs: Vec<ContainerSpec> = serde_json::from_str(&text)?;
    let async_runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    async_runtime.block_on(async {
        let runtime = LibcontainerRuntime::open(config).await?;
        for spec in specs {
            runtime.start_container(spec).await?;
        }
        println!("started");
        std::future::pending().await
    })
}
