//! Finds environment variables that look like settings of a server, but have no effect.

use clap::{Arg, Command};

use super::{Program, etcd_options};

/// Returns a warning for each variable of etcd, and for each of ours that doesn't exist. The warnings omit the values,
/// which may be passwords.
pub(crate) fn ignored_variables() -> Vec<String> {
    let root = Program::Raftkv.command();
    let known: Vec<_> = root.get_subcommands().flat_map(Command::get_arguments).filter_map(Arg::get_env).collect();
    let mut warnings = Vec::new();
    for (name, value) in std::env::vars_os().filter(|(name, _)| !known.contains(&name.as_os_str())) {
        let name = name.to_string_lossy();
        if WITHOUT_OPTION.contains(&name.as_ref()) || is_from_kubernetes(&name, &value.to_string_lossy()) {
            continue;
        }
        let cause = if let Some(option) = name.strip_prefix("ETCD_") {
            let advice = etcd_options::of_server(&option.to_lowercase().replace('_', "-"));
            advice.unwrap_or_else(|| "our variables begin with RAFT_".into())
        } else if name.starts_with("RAFT_") {
            "there is no such option. `raftkv server --help` lists them".into()
        } else {
            continue;
        };
        warnings.push(format!("the variable {} is ignored: {cause}", name.escape_debug()));
    }
    warnings.sort();
    warnings
}

/// Kubernetes describes each Service in variables that begin with its name, such as `RAFT_SERVICE_HOST`,
/// `RAFT_PORT=tcp://10.0.0.1:8001` and `RAFT_PORT_8001_TCP_ADDR`.
pub(super) fn is_from_kubernetes(name: &str, value: &str) -> bool {
    let names_port = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|it: char| it.is_ascii_digit()));
    let is_link = name.ends_with("_PORT") && value.contains("://");
    name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || names_port || is_link
}

/// The library reads these variables, or `client lock` sets them for its program.
const WITHOUT_OPTION: [&str; 4] = ["RAFT_SKIP", "RAFT_TEST_SEED", "RAFT_LOCK_KEY", "RAFT_LOCK_TOKEN"];
