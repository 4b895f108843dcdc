//! Runs a credential plugin once for each token, and not in each `kubectl` process.
//!
//! A kubeconfig that precedes the user's makes this program the plugin. It runs the real one, and caches the answer.
//! Both files are in the test's memory. Once the test has died, `kubectl` skips that kubeconfig.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::fd::AsRawFd,
    path::PathBuf,
    process::{self, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
};

use jiff::Timestamp;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Kubectl;
use crate::{Error, Result, base::process::Output};

const PLUGIN_VARIABLE: &str = "TRELLIS_CHAOS_PLUGIN";
const EXPIRY_MARGIN_SECONDS: i64 = 10;

struct Cache {
    kubeconfig: File,
    answer: File,
}

/// By context, because the helpers create clients of their own.
fn caches() -> MutexGuard<'static, BTreeMap<String, Cache>> {
    static CACHES: Mutex<BTreeMap<String, Cache>> = Mutex::new(BTreeMap::new());
    CACHES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/{}/fd/{}", process::id(), file.as_raw_fd()).into()
}

#[derive(Serialize, Deserialize)]
pub(super) struct Plugin {
    pub command: PathBuf,
    pub args: Option<Vec<String>>,
    #[serde(default)]
    pub cache: PathBuf,
}

impl Plugin {
    pub fn answer(&self) -> io::Result<Vec<u8>> {
        let lock = File::open(&self.cache)?;
        lock.lock()?;
        let cached = fs::read(&self.cache)?;
        if let Ok(credential) = serde_json::from_slice::<Value>(&cached) {
            let expiry = Timestamp::deserialize(&credential["status"]["expirationTimestamp"]).unwrap_or(Timestamp::MAX);
            if Timestamp::now().as_second() + EXPIRY_MARGIN_SECONDS < expiry.as_second() {
                return Ok(cached);
            }
        }
        let output = Command::new(&self.command).args(self.args.iter().flatten()).stderr(Stdio::inherit()).output()?;
        if !output.status.success() {
            return Err(io::Error::other(output.status.to_string()));
        }
        fs::write(&self.cache, &output.stdout).map(|()| output.stdout)
    }
}

impl Kubectl {
    /// Does nothing unless the context's user has a plugin.
    pub(crate) fn cache_credentials(&self) -> Result<()> {
        let config = self.run(&["config", "view", "--minify", "--raw", "--output=json"])?;
        let config: Value = serde_json::from_str(&config).unwrap_or_default();
        let mut user = config["users"][0].clone();
        let Ok(mut plugin) = Plugin::deserialize(&user["user"]["exec"]) else { return Ok(()) };
        // Paths are relative to their kubeconfig.
        let has_files =
            ["client-certificate", "client-key", "tokenFile"].iter().any(|key| user["user"][key].is_string());
        if plugin.command.is_relative() && plugin.command.components().count() > 1 {
            let places = self.kubeconfigs().into_iter().map(|file| file.with_file_name("").join(&plugin.command));
            let mut found = BTreeSet::from_iter(places.filter(|path| path.is_file()).flat_map(std::path::absolute));
            let Some(only) = found.pop_first().filter(|_| found.is_empty()) else { return Ok(()) };
            plugin.command = only;
        }
        if has_files || caches().contains_key(&self.context) {
            return Ok(());
        }
        let create = || {
            memfd_create("trellis-chaos", MemfdFlags::CLOEXEC)
                .map(File::from)
                .map_err(|errno| Error::io("cache credentials")(errno.into()))
        };
        let mut cache = Cache { kubeconfig: create()?, answer: create()? };
        plugin.cache = path_of(&cache.answer);
        let exec = &mut user["user"]["exec"];
        // A plugin that runs `kubectl` itself must get the user's files.
        let own = env::var("KUBECONFIG").unwrap_or_default();
        let mut variables = vec![
            json!({"name": "KUBECONFIG", "value": own}),
            json!({"name": PLUGIN_VARIABLE, "value": json!(plugin).to_string()}),
        ];
        variables.extend(exec["env"].as_array().into_iter().flatten().cloned());
        exec["env"] = variables.into();
        exec["command"] = format!("/proc/{}/exe", process::id()).into();
        exec["args"] = json!(["chaos-helper", "credentials"]);
        let config = json!({"apiVersion": "v1", "kind": "Config", "users": [user]});
        cache.kubeconfig.write_all(config.to_string().as_bytes()).map_err(Error::io("cache credentials"))?;
        caches().insert(self.context.clone(), cache);
        Ok(())
    }

    /// The files that `kubectl` should read, in their order.
    #[must_use]
    pub fn kubeconfigs(&self) -> Vec<PathBuf> {
        let mut files = Vec::from_iter(caches().get(&self.context).map(|cache| path_of(&cache.kubeconfig)));
        match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
            Some(list) => files.extend(env::split_paths(&list)),
            None => files.extend(env::home_dir().map(|home| home.join(".kube/config"))),
        }
        files
    }

    /// Makes a child process use the cache.
    pub(crate) fn environment(&self) -> Option<(&'static str, OsString)> {
        caches().get(&self.context)?;
        Some(("KUBECONFIG", env::join_paths(self.kubeconfigs()).ok()?))
    }

    /// A token need not say when it expires, and `kubectl` shows a 401 only in words.
    pub(super) fn forget_refused_token(&self, output: &Output) -> bool {
        let is_refused =
            output.code != 0 && ["Unauthorized", "must be logged in"].iter().any(|words| output.stderr.contains(words));
        is_refused && caches().get(&self.context).is_some_and(|cache| cache.answer.set_len(0).is_ok())
    }

    /// Acts as the credential plugin of the `kubectl` that started this process.
    pub fn print_credentials() -> Result<()> {
        let plugin = serde_json::from_str::<Plugin>(&env::var(PLUGIN_VARIABLE).unwrap_or_default());
        let plugin = plugin.map_err(io::Error::from).map_err(Error::io(PLUGIN_VARIABLE))?;
        let printed = plugin.answer().and_then(|answer| io::stdout().write_all(&answer));
        printed.map_err(Error::io(format!("credential plugin {}", plugin.command.display())))
    }
}
