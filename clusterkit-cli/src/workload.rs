//! [`Workload`]: the StatefulSet or Deployment of the pod in which this command runs, read with the
//! pod's service account.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::input::{self, shell_word};
use clusterkit_base::net::TcpNetwork;
use clusterkit_http::api::v1::{NodeListDocument, StatusDocument};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_http::query::escape;
use clusterkit_tls::TlsClient;
use futures_util::future::join_all;
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::output::{escaped_lines, tell};
use crate::times::since;

/// Names the workload as `kubectl` does, such as `statefulset/my-service`.
const VARIABLE: &str = "CLUSTERKIT_WORKLOAD";

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a pod must be down to count as stuck. Before that, it may just be restarting.
const STUCK_AFTER: Duration = Duration::from_secs(60);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    kind: String,
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: String,
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    replicas: u32,
    ordinals: Ordinals,
    selector: Selector,
    template: serde_json::Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Ordinals {
    start: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    replicas: u32,
    updated_replicas: u32,
    current_revision: String,
    update_revision: String,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    message: String,
}

impl Workload {
    /// Returns the name of the workload, if the manifest gives it.
    pub(crate) fn configured() -> Option<String> {
        let name = input::clean(&std::env::var(VARIABLE).ok()?).to_ascii_lowercase();
        if !name.is_empty() {
            Some(canonical(&name).unwrap_or(name))
        } else {
            None
        }
    }

    /// Reads the workload `name`. Returns `None` if it does not exist.
    pub(crate) async fn read(name: &str) -> Result<Option<Self>, Box<dyn Error>> {
        let Some((kind @ ("statefulset" | "deployment"), name)) = name.split_once('/') else {
            return Err(format!(
                "{VARIABLE} is `{name}`, must be statefulset/NAME or deployment/NAME"
            )
            .into());
        };
        let file = |name| {
            let path = Path::new(SERVICE_ACCOUNT).join(name);
            std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))
        };
        let variable = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let address = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        let tls = TlsClient::over(
            Arc::new(TcpNetwork::default()),
            file("ca.crt")?.as_bytes(),
            None,
        )?;
        let path = format!(
            "/apis/apps/v1/namespaces/{}/{kind}s/{}",
            file("namespace")?.trim(),
            escape(name)
        );
        let request = HttpRequest::get(path)
            .header("authorization", format!("Bearer {}", file("token")?.trim()))
            .timeout(REQUEST_TIMEOUT);
        let response = HttpClient::over(Arc::new(tls), ClientLimits::default())
            .send(&address, request)
            .await?;
        if response.status() == 404 {
            return Ok(None);
        }
        Ok(Some(response.require_success(&address)?.json(&address)?))
    }

    /// Returns how many pods Kubernetes is going to run.
    pub(crate) const fn size(&self) -> u32 {
        if self.metadata.deletion_timestamp.is_some() {
            0
        } else {
            self.spec.replicas
        }
    }

    fn is_stateful(&self) -> bool {
        self.kind == "StatefulSet"
    }

    /// Returns the number in the name of `node`, if that is a pod of this StatefulSet.
    fn ordinal(&self, node: &str) -> Option<u32> {
        let suffix = node
            .strip_prefix(&self.metadata.name)
            .filter(|_| self.is_stateful())?;
        suffix.strip_prefix('-')?.parse().ok()
    }

    /// Returns the `members` that Kubernetes will not start again, or `None` if they are not named
    /// after its numbered pods.
    pub(crate) fn surplus<'a>(&self, members: &'a [String]) -> Option<Vec<&'a str>> {
        let kept = self.spec.ordinals.start..self.spec.ordinals.start + self.size();
        let surplus = members.iter().filter(|node| {
            self.ordinal(node)
                .is_some_and(|ordinal| !kept.contains(&ordinal))
        });
        if !self.is_stateful() || members.iter().any(|node| self.ordinal(node).is_some()) {
            Some(surplus.map(String::as_str).collect())
        } else {
            None
        }
    }

    /// Returns whether the pod `node` has the newest revision of an unfinished rollout, or `None`
    /// if the status of the workload does not show that.
    fn is_updated(&self, node: &str) -> Option<bool> {
        let status = &self.status;
        if !self.is_stateful() {
            // This condition quotes the newest ReplicaSet, after which its pods are named.
            let progress = status
                .conditions
                .iter()
                .find(|condition| condition.r#type == "Progressing")?;
            let newest = progress.message.split('"').nth(1)?;
            return Some(node.rsplit_once('-')?.0 == newest);
        }
        // A rollout updates the highest ordinals first. After a rollback, those pods are the
        // outdated ones.
        let first_updated =
            (self.spec.ordinals.start + self.size()).saturating_sub(status.updated_replicas);
        let ordinal = self.ordinal(node)?;
        if status.current_revision == status.update_revision {
            return Some(ordinal < self.spec.ordinals.start + status.updated_replicas);
        }
        Some(ordinal >= first_updated)
    }

    /// Returns advice on how to repair a cluster with these `members`, some of which are `failing`.
    /// Returns `None` if Kubernetes repairs it by itself.
    fn advice(&self, members: &[String], failing: &[String]) -> Option<String> {
        let Metadata {
            name, namespace, ..
        } = &self.metadata;
        let last = members.iter().filter_map(|node| self.ordinal(node)).max();
        let needed = last.map_or(0, |last| {
            last.saturating_add(1)
                .saturating_sub(self.spec.ordinals.start)
        });
        if needed > self.size() {
            return Some(format!(
                "Members have no pod. Start them, and scale in once the cluster is healthy:\n  \
                 kubectl -n {namespace} scale statefulset/{name} --replicas={needed}"
            ));
        }
        if self.status.updated_replicas >= self.status.replicas {
            return None;
        }
        let kubectl = format!("kubectl -n {namespace}");
        let all_are = |is_updated| {
            !failing.is_empty()
                && failing
                    .iter()
                    .all(|node| self.is_updated(node) == Some(is_updated))
        };
        let names = Vec::from_iter(failing.iter().map(|node| shell_word(node))).join(" ");
        if all_are(true) {
            let kind = self.kind.to_ascii_lowercase();
            return Some(format!(
                "The newest revision fails in {names}, which holds up its rollout. Take it back \
                 with `helm rollback`, or with:\n  {kubectl} rollout undo {kind}/{name}"
            ));
        }
        if all_are(false) {
            return Some(format!(
                "An older revision fails in {names}, which holds up the rollout. Do not undo the \
                 rollout. This updates those pods and keeps their data:\n  {kubectl} {}",
                self.update_command(&names)
            ));
        }
        let labels = self.spec.selector.match_labels.iter();
        let mut selector = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
        // An empty selector would match the pods of other applications.
        selector.first()?;
        if self.is_stateful() {
            selector.push(format!(
                "controller-revision-hash!={}",
                self.status.update_revision
            ));
        }
        let pods = format!("-l {}", shell_word(&selector.join(",")));
        Some(format!(
            "{STALLED}\n  {kubectl} {}",
            self.update_command(&pods)
        ))
    }

    /// Returns the arguments of `kubectl` that give `pods` the newest revision, and keep their
    /// data.
    fn update_command(&self, pods: &str) -> String {
        if self.is_stateful() {
            format!("delete pods {pods}")
        } else {
            let containers = ["initContainers", "containers"]
                .into_iter()
                .filter_map(|kind| self.spec.template["spec"][kind].as_array());
            let images = containers.flatten().filter_map(|container| {
                Some(format!(
                    "{}={}",
                    container["name"].as_str()?,
                    container["image"].as_str()?
                ))
            });
            let images = Vec::from_iter(images.map(|image| shell_word(&image)));
            format!("set image pods {pods} {}", images.join(" "))
        }
    }
}

const STALLED: &str = "A rollout is unfinished. If its newest revision is the one that fails, \
                       first take it back with `helm rollback` or `rollout undo`, and read this \
                       status again.\nOnly if the pods of an older revision crash, this updates \
                       them and keeps their data:";

/// In a pod, prints the `kubectl` command that may end an outage or a stalled rollout. `found` is
/// `None` if the node does not respond.
pub(crate) async fn advise(found: Option<(&Cluster, &StatusDocument)>) {
    let is_due = found.is_none_or(|(_, status)| may_be_stuck(status));
    let Some(name) = Workload::configured().filter(|_| is_due) else {
        return;
    };
    let advice = match (Workload::read(&name).await, found) {
        (Ok(Some(workload)), Some((cluster, status))) => {
            workload.advice(&cluster.member_ids().await, &failing(cluster, status).await)
        }
        (Ok(workload), _) => workload.and_then(|workload| workload.advice(&[], &[])),
        (Err(_), _) => {
            let is_outage = found.is_none_or(|(_, status)| status.state == "unavailable");
            is_outage.then(|| general_advice(&name))
        }
    };
    if let Some(advice) = advice {
        tell(escaped_lines(&advice));
    }
}

/// Returns whether `status` shows more than the restart of a pod in a rollout.
fn may_be_stuck(status: &StatusDocument) -> bool {
    status.findings.iter().any(|finding| match &*finding.code {
        "flapping" => true,
        "node_down" | "lost_redundancy" if finding.severity != "info" => {
            let is_announced = |node| status.departures.contains_key(node);
            let age = finding.since.as_deref().and_then(since);
            age >= Some(STUCK_AFTER) || !finding.subject.iter().all(is_announced)
        }
        _ => false,
    }) || status.state == "unavailable"
}

/// Returns the members that flap, or do not respond. Without a quorum, the status does not know
/// which ones are down.
async fn failing(cluster: &Cluster, status: &StatusDocument) -> Vec<String> {
    let Ok(found) = cluster.get::<NodeListDocument>("/v1/nodes").await else {
        return Vec::new();
    };
    let flapping = status
        .findings
        .iter()
        .filter(|finding| finding.code == "flapping");
    let flapping = Vec::from_iter(flapping.flat_map(|finding| &finding.subject));
    let probes = found.read.nodes.iter().map(async |member| {
        let id = member.node.id.to_string();
        if flapping.contains(&&id) || cluster.node_detail(&member.node).await.is_none() {
            Some(id)
        } else {
            None
        }
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns `statefulset/NAME` or `deployment/NAME` for any spelling that `kubectl` accepts, such as
/// `sts/kv` or `deployments.apps kv`.
fn canonical(typed: &str) -> Option<String> {
    let (kind, name) = typed.split_once('/').or_else(|| typed.split_once(' '))?;
    let kind = kind.trim();
    let (kind, group) = kind.split_once('.').unwrap_or((kind, "apps"));
    let kind = match kind {
        "sts" | "statefulset" | "statefulsets" => "statefulset",
        "deploy" | "deployment" | "deployments" => "deployment",
        _ => return None,
    };
    // Other groups have kinds of the same names.
    if matches!(group, "apps" | "v1.apps") {
        Some(format!("{kind}/{}", name.trim()))
    } else {
        None
    }
}

/// Returns [`Workload::advice`] for a pod that may not read its workload `name`.
fn general_advice(name: &str) -> String {
    let command = if name.starts_with("statefulset/") {
        "delete pod CRASHING_POD..."
    } else {
        "set image pod CRASHING_POD... CONTAINER=GOOD_IMAGE"
    };
    format!("{STALLED}\n  kubectl {command}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_may_be_named_as_for_kubectl() {
        for typed in [
            "sts/kv.1",
            "statefulset.apps/kv.1",
            "statefulsets.v1.apps / kv.1",
            "sts kv.1",
        ] {
            assert_eq!(canonical(typed).unwrap(), "statefulset/kv.1");
        }
        assert_eq!(canonical("deploy/kv").unwrap(), "deployment/kv");
        assert_eq!(canonical("statefulset.apps.kruise.io/kv"), None);
    }

    fn workload(kind: &str) -> Workload {
        let document = serde_json::json!({
            "kind": kind,
            "metadata": {"name": "kv", "namespace": "shop"},
            "spec": {
                "replicas": 2,
                "ordinals": {"start": 1},
                "selector": {"matchLabels": {"app": "kv"}},
                "template": {"spec": {"containers": [{"name": "kv", "image": "kv:1"}]}},
            },
            "status": {"replicas": 3, "updatedReplicas": 1, "updateRevision": "kv-7"},
        });
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn only_numbered_pods_outside_the_range_are_surplus() {
        let members = ["kv-0", "kv-1", "kv-2", "kv-3", "kv-east-9"].map(String::from);
        assert_eq!(
            workload("StatefulSet").surplus(&members),
            Some(vec!["kv-0", "kv-3"])
        );
        assert_eq!(workload("StatefulSet").surplus(&members[4..]), None);
        assert_eq!(workload("Deployment").surplus(&members), Some(Vec::new()));
    }

    #[test]
    fn the_advice_never_deletes_a_pod_without_a_volume() {
        for (kind, member, command) in [
            ("Deployment", "kv-5", "set image pods -l app=kv kv=kv:1"),
            (
                "StatefulSet",
                "kv-2",
                "delete pods -l 'app=kv,controller-revision-hash!=kv-7'",
            ),
            ("StatefulSet", "kv-5", "scale statefulset/kv --replicas=5"),
        ] {
            let advice = workload(kind).advice(&[member.into()], &[]).unwrap();
            assert!(
                advice.ends_with(&format!("kubectl -n shop {command}")),
                "{advice}"
            );
        }
    }

    #[test]
    fn only_a_failing_newest_revision_is_to_be_undone() {
        let command = |workload: &Workload, pod: &str| {
            let advice = workload.advice(&[], &[pod.into()]).unwrap();
            advice.rsplit_once("kubectl -n shop ").unwrap().1.to_owned()
        };
        let mut set = workload("StatefulSet");
        assert_eq!(command(&set, "kv-2"), "rollout undo statefulset/kv");
        assert_eq!(command(&set, "kv-1"), "delete pods kv-1");
        // The rollout has been undone, and the bad pod is left.
        set.status.current_revision = set.status.update_revision.clone();
        assert_eq!(command(&set, "kv-2"), "delete pods kv-2");

        let mut deployment = workload("Deployment");
        deployment.status.conditions.push(Condition {
            r#type: "Progressing".into(),
            message: "ReplicaSet \"kv-7d\" is progressing.".into(),
        });
        assert_eq!(
            command(&deployment, "kv-7d-x2"),
            "rollout undo deployment/kv"
        );
        assert_eq!(
            command(&deployment, "kv-5c-q9"),
            "set image pods kv-5c-q9 kv=kv:1"
        );
    }
}
