//! Removes the settings of the shell before the first test begins, so that no program inherits them. In an operator's
//! shell, they can name a real cluster, data directory or bucket.

use std::{env, path::PathBuf};

const REMOVED_PREFIXES: [&str; 8] =
    ["ETCD_", "ETCDCTL_", "ETCDUTL_", "AWS_", "AZURE_", "GOOGLE_", "KUBERNETES_", "NOTIFY_SOCKET"];
/// Settings for the build of aws-lc. Without them, cargo would build it again.
const BUILD_PREFIX: &str = "AWS_LC_";

// SAFETY: the loader calls the functions in this section before `main`. This one needs only the environment and the
// allocator.
#[used]
#[cfg_attr(target_vendor = "apple", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
static REMOVE_SETTINGS: extern "C" fn() = remove_settings;

extern "C" fn remove_settings() {
    for (name, value) in env::vars_os() {
        let text = name.to_string_lossy();
        if REMOVED_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) && !text.starts_with(BUILD_PREFIX) {
            // SAFETY: there are no other threads before `main`.
            unsafe {
                env::remove_var(&name);
                // The tests need `ETCD_BIN`, but a server would take it for a flag.
                if text.ends_with("_BIN") {
                    env::set_var(format!("TEST_{text}"), value);
                }
            }
        }
    }
}

/// Returns the program that the variable `<NAME>_BIN` of the shell names.
pub fn named_tool(name: &str) -> Option<PathBuf> {
    let variable = format!("{}_BIN", name.to_uppercase());
    env::var_os(&variable).or_else(|| env::var_os(format!("TEST_{variable}"))).map(PathBuf::from)
}
