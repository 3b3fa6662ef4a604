//! The commands for the durable objects of `clusterkit-agent`, and for pausing their alarms.

use std::path::PathBuf;

use clusterkit_base::input::{check_json_encoding, clean, escaped, text_file};
use clusterkit_client::http::{HttpRequest, HttpResponse};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::Method;
use clusterkit_http::api::objects::{ALARMS_PAUSED_KEY, OPERATOR_PATH};
use clusterkit_http::api::rfc3339;
use clusterkit_http::query::escape;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::common::Format;
use crate::args::objects::{ObjectArgs, ObjectsCommand};
use crate::cluster::Cluster;
use crate::commands::data::{read_value, write_value};
use crate::failure::{Answer, Failure};
use crate::output::{say, say_json, table, tell};
use crate::times::local;

/// The custom data in which the first agent records its flags.
const AGENT_KEY: &str = "clusterkit:agent";

#[derive(Deserialize)]
struct Page {
    objects: Vec<Listed>,
    cursor: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Listed {
    key: String,
    name: String,
    etag: String,
    bytes: u64,
    alarm: Option<UnixMillis>,
    failures: u32,
    next_attempt: Option<UnixMillis>,
    failing: bool,
    parked: bool,
}

pub(crate) async fn objects(cluster: &Cluster, command: ObjectsCommand) -> Result<Answer, Failure> {
    let agents = Agents::of(cluster).await?;
    let path = |route: &str, object: &ObjectArgs| {
        format!("{route}/{}/{}", escape(&object.key), escape(&object.name))
    };
    match command {
        ObjectsCommand::List { prefix, failing } => agents.list(&prefix, failing).await?,
        ObjectsCommand::Get(object) => {
            let found = agents
                .send(Method::Get, &path("objects", &object), |request| request)
                .await?;
            // The version is printed first, because the value may end without a newline.
            tell(format_args!("version {}", version(&found)));
            write_value(found.body());
        }
        ObjectsCommand::Set {
            object,
            value,
            file,
            raw,
            if_version,
        } => {
            let value = if raw {
                read_value(value, file)?
            } else {
                read_json(value, file)?.into()
            };
            let build = |request: HttpRequest| {
                on_version(request.body(value.clone()), if_version.as_deref())
            };
            let written = agents
                .send(Method::Put, &path("objects", &object), build)
                .await?;
            agents.confirm(&format!(
                "{} is at version {}",
                object.key,
                version(&written)
            ));
        }
        ObjectsCommand::Delete { object, if_version } => {
            let path = path("objects", &object);
            // Check that the object exists, because deleting a mistyped key would succeed silently.
            agents.send(Method::Get, &path, |request| request).await?;
            agents
                .send(Method::Delete, &path, |request| {
                    on_version(request, if_version.as_deref())
                })
                .await?;
            agents.confirm(&format!("{} is deleted", object.key));
        }
        ObjectsCommand::Retry(object) => {
            agents
                .send(Method::Post, &path("alarms", &object), |request| request)
                .await?;
            agents.confirm(&format!(
                "the alarm of {} rings once its time has come, unless alarms are paused",
                object.key
            ));
        }
        ObjectsCommand::Cancel(object) => {
            agents
                .send(Method::Delete, &path("alarms", &object), |request| request)
                .await?;
            agents.confirm(&format!("the alarm of {} is cancelled", object.key));
        }
    }
    Ok(Answer::Yes)
}

pub(crate) async fn pause_alarms(cluster: &Cluster, reason: &str) -> Result<Answer, Failure> {
    let agents = Agents::of(cluster).await?;
    if !reason.is_empty() || alarm_pause(cluster).await?.is_none() {
        agents.pause(reason).await?;
    }
    agents.confirm("alarms are paused; hooks that have begun still finish");
    Ok(Answer::Yes)
}

pub(crate) async fn resume_alarms(cluster: &Cluster, dry_run: bool) -> Result<Answer, Failure> {
    let agents = Agents::of(cluster).await?;
    if dry_run {
        agents.confirm(
            "no data would move, and every due alarm in `clusterkit objects list` would ring",
        );
    } else {
        agents.resume().await?;
        agents.confirm("alarms are resumed");
    }
    Ok(Answer::Yes)
}

/// Returns the reason for which alarms are paused, if they are.
pub(crate) async fn alarm_pause(cluster: &Cluster) -> Result<Option<String>, Failure> {
    custom_data(cluster, ALARMS_PAUSED_KEY).await
}

/// A cluster that is known to consist of agents. In any other cluster, requests for the agent's
/// paths would reach the application as ordinary requests.
pub(crate) struct Agents<'a>(&'a Cluster);

impl<'a> Agents<'a> {
    pub(crate) async fn of(cluster: &'a Cluster) -> Result<Self, Failure> {
        let refusal = || {
            Failure::Refused(String::from(
                "this cluster has no objects: they need `clusterkit-agent --state`",
            ))
        };
        custom_data(cluster, AGENT_KEY)
            .await?
            .map(|_| Self(cluster))
            .ok_or_else(refusal)
    }

    pub(crate) async fn pause(&self, reason: &str) -> Result<(), Failure> {
        self.send(Method::Put, "pause", |request| {
            request.body(reason.to_owned())
        })
        .await
        .map(drop)
    }

    pub(crate) async fn resume(&self) -> Result<(), Failure> {
        self.send(Method::Delete, "pause", |request| request)
            .await
            .map(drop)
    }

    async fn list(&self, prefix: &str, only_failing: bool) -> Result<(), Failure> {
        let mut objects = Vec::new();
        let mut cursor = Some(String::new());
        while let Some(after) = cursor {
            let path = format!(
                "objects?prefix={}&cursor={}",
                escape(prefix),
                escape(&after)
            );
            let page: Page = self
                .0
                .decode(self.send(Method::Get, &path, |request| request).await?)?
                .read;
            objects.extend(
                page.objects
                    .into_iter()
                    .filter(|object| object.failing || !only_failing),
            );
            cursor = page.cursor;
        }
        objects.sort_by(|left, right| (&left.key, &left.name).cmp(&(&right.key, &right.name)));
        if self.0.format == Format::Json {
            say_json(json!({ "objects": objects }));
        } else {
            say(table(
                &[
                    "KEY",
                    "NAME",
                    "VERSION",
                    "BYTES#",
                    "ALARM",
                    "FAILURES#",
                    "STATE",
                ],
                objects.into_iter().map(row),
            ));
        }
        Ok(())
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        build: impl Fn(HttpRequest) -> HttpRequest,
    ) -> Result<HttpResponse, Failure> {
        let path = [OPERATOR_PATH, path].concat();
        self.0.send(method, &path, build).await
    }

    fn confirm(&self, text: &str) {
        if self.0.format == Format::Json {
            say_json(json!({ "message": text }));
        } else {
            say(escaped(text));
        }
    }
}

async fn custom_data(cluster: &Cluster, key: &str) -> Result<Option<String>, Failure> {
    let path = format!("/v1/data/{}?consistent=true", escape(key));
    match cluster.send(Method::Get, &path, |request| request).await {
        Ok(found) => Ok(Some(String::from_utf8_lossy(found.body()).into_owned())),
        Err(Failure::Missing(_)) => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn row(object: Listed) -> Vec<String> {
    let time = |at: Option<UnixMillis>| at.map(|at| local(&rfc3339(at))).unwrap_or_default();
    let state = if object.parked {
        format!("parked until {}", time(object.next_attempt))
    } else if object.failing {
        format!("failing, next at {}", time(object.next_attempt))
    } else {
        String::new()
    };
    let version = object.etag.trim_matches('"').to_owned();
    vec![
        object.key,
        object.name,
        version,
        object.bytes.to_string(),
        time(object.alarm),
        object.failures.to_string(),
        state,
    ]
}

/// Returns the argument `value` unchanged, or the text of `file` or of standard input, if it is
/// JSON.
fn read_json(value: Option<String>, file: Option<PathBuf>) -> Result<String, Failure> {
    let source = match (&value, &file) {
        (Some(_), _) => String::from("the value"),
        (None, Some(file)) => file.display().to_string(),
        (None, None) => String::from("standard input"),
    };
    let refuse = |limit: &str| Failure::Usage(format!("without --raw, {source} must be {limit}"));
    let text = match value {
        Some(value) => value,
        None => text_file(&read_value(None, file)?)
            .map_err(refuse)?
            .into_owned(),
    };
    check_json_encoding(text.as_bytes()).map_err(refuse)?;
    serde_json::from_str::<IgnoredAny>(&text).map_err(|error| refuse(&format!("JSON: {error}")))?;
    Ok(text)
}

fn on_version(request: HttpRequest, version: Option<&str>) -> HttpRequest {
    match version {
        Some(version) => request.header("if-match", format!("\"{}\"", clean(version))),
        None => request,
    }
}

fn version(response: &HttpResponse) -> &str {
    response
        .header("etag")
        .unwrap_or("unknown")
        .trim_matches('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_file_is_decoded_and_an_argument_is_never_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(&file, content).unwrap();
            read_json(None, Some(file.path().into()))
        };
        for saved in [&b"[1]"[..], b"\xef\xbb\xbf[1]", b"\xff\xfe[\x001\0]\0"] {
            assert_eq!(read(saved).ok().as_deref(), Some("[1]"));
        }
        for (read, cause) in [
            (
                read(b"\"M\xfcller\""),
                format!("{} must be text", file.path().display()),
            ),
            (
                read_json(Some("\u{feff}[1]".into()), None),
                String::from("byte order mark"),
            ),
        ] {
            let Err(Failure::Usage(refusal)) = read else {
                panic!("no refusal with `{cause}`");
            };
            assert!(refusal.contains(&cause), "{refusal}");
        }
    }
}
