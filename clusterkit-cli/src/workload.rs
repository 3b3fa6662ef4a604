//! [`Workload`]: the StatefulSet or Deployment of the pod in which this command runs, read with the pod's service account.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_http::input;
use clusterkit_http::net::TcpNetwork;
use clusterkit_http::query::escape;
use clusterkit_tls::TlsClient;
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::output::{escaped_lines, tell};

/// Names the workload as `kubectl` does, such as `statefulset/my-service`.
const VARIABLE: &str = "CLUSTERKIT_WORKLOAD";

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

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
    update_revision: String,
}

impl Workload {
    /// Returns the name of the workload, if the manifest gives it.
    pub(crate) fn configured() -> Option<String> {
        let name = input::clean(&std::env::var(VARIABLE).ok()?).to_ascii_lowercase();
        (!name.is_empty()).then_some(name)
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
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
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
            .within(REQUEST_TIMEOUT);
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

    /// Returns the `members` that Kubernetes will not start again, or `None` if they are not named after its numbered pods.
    pub(crate) fn surplus<'a>(&self, members: &'a [String]) -> Option<Vec<&'a str>> {
        let kept = self.spec.ordinals.start..self.spec.ordinals.start + self.size();
        let surplus = members.iter().filter(|node| {
            self.ordinal(node)
                .is_some_and(|ordinal| !kept.contains(&ordinal))
        });
        (!self.is_stateful() || members.iter().any(|node| self.ordinal(node).is_some()))
            .then(|| surplus.map(String::as_str).collect())
    }

    /// Returns what ends an outage of the cluster with these `members`, if Kubernetes does not end it by itself.
    fn advice(&self, members: &[String]) -> Option<String> {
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
                "Members have no pod. Start them, and scale in once the cluster is healthy:\n  kubectl -n {namespace} scale statefulset/{name} --replicas={needed}"
            ));
        }
        let labels = self.spec.selector.match_labels.iter();
        let pods = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}"))).join(",");
        // An empty selector would match the pods of other applications.
        if self.status.updated_replicas >= self.status.replicas || pods.is_empty() {
            return None;
        }
        let command = if self.is_stateful() {
            format!(
                "delete pods -l '{pods},controller-revision-hash!={}'",
                self.status.update_revision
            )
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
            format!(
                "set image pods -l {pods} {}",
                Vec::from_iter(images).join(" ")
            )
        };
        Some(format!("{STALLED}\n  kubectl -n {namespace} {command}"))
    }
}

const STALLED: &str = "A rollout is unfinished. If its newest revision is the one that fails, first take it back with `helm rollback` or \
    `rollout undo`, and read this status again.\nOnly if the pods of an older revision crash, this updates them and keeps their data:";

/// In a pod, prints the `kubectl` command that may end an outage. `cluster` is `None` if the node does not respond.
pub(crate) async fn advise(cluster: Option<&Cluster>) {
    let Some(name) = Workload::configured() else {
        return;
    };
    let advice = match (Workload::read(&name).await, cluster) {
        (Ok(Some(workload)), Some(cluster)) => workload.advice(&cluster.member_ids().await),
        (Ok(workload), _) => workload.and_then(|workload| workload.advice(&[])),
        (Err(_), _) => Some(general_advice(&name)),
    };
    if let Some(advice) = advice {
        tell(escaped_lines(&advice));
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
            let advice = workload(kind).advice(&[member.into()]).unwrap();
            assert!(
                advice.ends_with(&format!("kubectl -n shop {command}")),
                "{advice}"
            );
        }
    }
}
