//! The values of an argument: kinds, and the names of objects, containers and contexts.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use trellis_completion::{Position, Values};
use trellis_proto::api::Consistency;
use trellis_proto::client::Contexts;
use trellis_proto::patience::stretched;

use crate::global::Global;
use crate::kinds::{Kind, Kinds, builtin};
use crate::session::{Query, Session, identity};

/// A cluster that has not answered by then counts as down.
const FIRST_ANSWER: Duration = Duration::from_secs(1);
/// A cluster that has answered gets this long for a list.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
enum Wanted {
    Names(Kind),
    Kinds,
    /// `TYPE NAME…` or `TYPE/NAME…`
    Resources,
    /// `TYPE/NAME`, or the name of a Pod
    PodOrResource,
    /// `TYPE/NAME`
    Resource,
    Containers,
    Members,
}

pub(crate) async fn values(at: &Position<'_>) -> Values {
    let global = global(at);
    let wanted = match (&at.path[..], at.id(), at.value_name()) {
        (_, "context", _) | (["config", _], "name", _) => return contexts(&global),
        (["cp"], "from" | "to", _) | (["cp"], _, "FROM" | "TO") => return Values::Files,
        (_, "namespace", _) => Wanted::Names(Kind::NAMESPACE),
        (["taint"], _, "NODE|TAINT") if at.operands.is_empty() => return Values::after("", ["node"]),
        (_, "node", _) | (_, _, "NODE" | "NODE|TAINT") | (["top", "node"], "name", _) => Wanted::Names(Kind::NODE),
        (["top", "pod"], "name", _) => Wanted::Names(Kind::POD),
        (["volume", _], "claim", _) => Wanted::Names(Kind::CLAIM),
        (["create", "token"], "name", _) => Wanted::Names(Kind::SERVICE_ACCOUNT),
        (["create", _], "role", _) => Wanted::Names(Kind::ROLE),
        (["create", _], "clusterrole", _) => Wanted::Names(Kind::CLUSTER_ROLE),
        (["cluster", _], "member", _) => Wanted::Members,
        (_, "container", _) | (_, _, "CONTAINER") => Wanted::Containers,
        (["why"], "object", _) | (_, _, "RESOURCE" | "RESOURCE|CHANGE") => Wanted::Resources,
        (["net", "can-reach"], "source" | "destination", _) | (_, _, "POD|TYPE/NAME") => Wanted::PodOrResource,
        (_, _, "TYPE/NAME") | (["create", "job"], "from", _) => Wanted::Resource,
        (["explain"], _, "TYPE[.FIELD…]") | (["auth", "can-i"], "resource", _) => Wanted::Kinds,
        _ => return Values::NONE,
    };
    let mut session = Session::open(&global);
    // Completion also works without a quorum.
    session.consistency = Consistency::Stale;
    let discovered = timeout(stretched(FIRST_ANSWER), session.kinds()).await.ok().and_then(Result::ok);
    let source = Source { at, session: discovered.map(|_| &session), kinds: discovered.unwrap_or(builtin::all()) };
    timeout(stretched(LIST_TIMEOUT), source.values(wanted)).await.ok().flatten().unwrap_or(Values::NONE)
}

/// The shell has not expanded the line, so `~` is still there.
fn global(at: &Position<'_>) -> Global {
    let expand = |path: &str| match (path.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
        _ => PathBuf::from(path),
    };
    Global {
        context: at.option("context").map(str::to_owned).or_else(|| std::env::var("TRELLIS_CONTEXT").ok()),
        config: at.option("config").map(expand),
        namespace: at.option("namespace").map(str::to_owned),
    }
}

fn contexts(global: &Global) -> Values {
    let path = global.config.clone().unwrap_or_else(Contexts::default_path);
    Contexts::load(&path).map_or(Values::NONE, |file| Values::after("", file.contexts.keys()))
}

struct Source<'a> {
    at: &'a Position<'a>,
    /// `None` if the cluster is down.
    session: Option<&'a Session>,
    kinds: &'a Kinds,
}

impl Source<'_> {
    async fn values(&self, wanted: Wanted) -> Option<Values> {
        let Position { partial, operands, .. } = self.at;
        if let Some((kind, _)) = partial.split_once('/')
            && matches!(wanted, Wanted::Resources | Wanted::PodOrResource | Wanted::Resource)
        {
            let names = self.names(self.kinds.named(kind).ok()?, "").await?;
            return Some(Values::after(&format!("{kind}/"), names));
        }
        let names = match (wanted, operands.first()) {
            (Wanted::Names(kind), _) => self.names(kind, "").await?,
            (Wanted::Members, _) => self.names(Kind::NODE, "node-role.kubernetes.io/control-plane").await?,
            (Wanted::Containers, pod) => self.containers(pod?).await?,
            (Wanted::Kinds, _) | (Wanted::Resources, None) => self.kind_words(),
            (Wanted::Resources, Some(kind)) if !kind.contains('/') => {
                self.names(self.kinds.named(kind).ok()?, "").await?
            }
            (Wanted::Resources | Wanted::Resource, _) => return Some(self.kind_prefixes()),
            (Wanted::PodOrResource, _) => {
                let pods = self.names(Kind::POD, "").await.unwrap_or_default();
                if !partial.is_empty() && !pods.iter().any(|pod| pod.starts_with(partial)) {
                    return Some(self.kind_prefixes());
                }
                pods
            }
        };
        Some(Values::after(self.at.earlier_items(), names))
    }

    /// The names that are not on the line yet.
    async fn names(&self, kind: Kind, labels: &str) -> Option<Vec<String>> {
        let session = self.session?;
        let query = Query { namespace: session.namespace_for(kind, false), labels: labels.into(), ..Query::default() };
        let (objects, _) = session.list(kind, &query).await.ok()?;
        let earlier = match self.at.value_name() {
            "NODE" if self.at.arg.is_positional() => &self.at.operands[..],
            "RESOURCE" => self.at.operands.get(1..).unwrap_or_default(),
            _ => &[],
        };
        let names = objects.iter().map(|object| identity(object).1);
        Some(names.filter(|name| !earlier.contains(name)).map(str::to_owned).collect())
    }

    async fn containers(&self, target: &str) -> Option<Vec<String>> {
        let session = self.session?;
        let (kind, name) = target.split_once('/').unwrap_or(("pod", target));
        let kind = self.kinds.named(kind).ok()?;
        let object = session.get(kind, &session.namespace, name).await.ok()?;
        let spec = object.pointer(kind.pod_spec_pointer()?)?;
        let lists = ["initContainers", "containers", "ephemeralContainers"].map(|field| &spec[field]);
        let containers = lists.into_iter().filter_map(Value::as_array).flatten();
        Some(containers.filter_map(|container| container["name"].as_str()).map(str::to_owned).collect())
    }

    /// The kinds that the command takes.
    fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.kinds.iter().filter(|kind| {
            let runs_pods = kind.pod_spec_pointer().is_some() && kind.name() != "PodTemplate";
            match self.at.path[..] {
                ["why"] => crate::verbs::why::is_usual_subject(*kind),
                ["scale" | "autoscale"] => kind.has_subresource("scale"),
                ["rollout", ..] => [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET].contains(kind),
                ["set", ..] if self.at.arg.is_positional() => runs_pods,
                ["logs" | "exec" | "attach" | "debug" | "port-forward" | "expose" | "net", ..] => {
                    runs_pods || *kind == Kind::SERVICE
                }
                _ => true,
            }
        })
    }

    /// Plurals, or short names if no plural starts like the word.
    fn kind_words(&self) -> Vec<String> {
        let typed = &self.at.partial[self.at.earlier_items().len()..];
        let plurals = self.kinds().map(|kind| match self.kinds.named(kind.plural()) {
            Ok(meant) if meant == kind => kind.plural().to_owned(),
            _ => kind.qualified_plural(),
        });
        let mut words: Vec<String> = plurals.filter(|plural| plural.starts_with(typed)).collect();
        if words.is_empty() {
            words = self.kinds().flat_map(Kind::short_names).cloned().collect();
            words.extend(self.kinds().map(|kind| kind.name().to_ascii_lowercase()));
        }
        words
    }

    fn kind_prefixes(&self) -> Values {
        Values::Prefixes(self.kinds().map(|kind| format!("{}/", kind.name().to_ascii_lowercase())).collect())
    }
}
