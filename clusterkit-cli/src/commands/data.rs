//! The commands for custom data, tokens and the CA.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal};
use std::path::PathBuf;

use clusterkit_base::input::escaped;
use clusterkit_client::{Grant, Token};
use clusterkit_core::config::DATA_VALUE_MAX_BYTES;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    ChangedDocument, CreatedToken, DataListDocument, RotationDocument, RotationRequest,
    TokenRequest, TokensDocument,
};
use clusterkit_http::headers::REVISION;
use clusterkit_http::query::escape;
use data_encoding::BASE64;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::args::{AuthorityCommand, DataCommand, TokenCommand};
use crate::bounded;
use crate::cluster::{Cluster, Document};
use crate::commands::change::{NONE, done};
use crate::failure::{Answer, Failure};
use crate::output::{escaped_lines, is_json, say, say_json, table, tell, write};
use crate::times::{human, local, since, stamp};

pub(crate) async fn data(cluster: &Cluster, command: DataCommand) -> Result<Answer, Failure> {
    let path = |key: &str| format!("/v1/data/{}", escape(key));
    match command {
        DataCommand::List { prefix } => {
            let path = format!("/v1/data?limit=4096&prefix={}", escape(&prefix));
            let found: Document<DataListDocument> = cluster.get(&path).await?;
            cluster.show(&found, |list| {
                let rows = list.entries.iter().map(|entry| {
                    let revision = entry.version;
                    let size = entry.value_bytes;
                    vec![entry.key.clone(), revision.to_string(), size.to_string()]
                });
                table(&["KEY", "REVISION#", "BYTES#"], rows)
            });
        }
        DataCommand::Get { key } => {
            let path = format!("{}?consistent=true", path(&key));
            let found = cluster.send(Method::Get, &path, |request| request).await?;
            // The revision is printed first, because the value may end without a newline.
            tell(format_args!(
                "revision {}",
                found.header(REVISION).unwrap_or("unknown")
            ));
            write_value(found.body());
        }
        DataCommand::Set {
            key,
            value,
            file,
            if_revision,
        } => {
            let value = read_value(value, file)?;
            let path = path(&key);
            let sent = cluster.send(Method::Put, &path, |request| {
                let request = request.body(value.clone());
                match if_revision {
                    None => request,
                    Some(0) => request.header("if-none-match", "*"),
                    Some(revision) => request.header("if-match", format!("\"{revision}\"")),
                }
            });
            let changed: Document<ChangedDocument> = cluster.decode(sent.await?)?;
            cluster.show(&changed, |change| {
                format!("{} is at revision {}", escaped(&key), change.index)
            });
        }
        DataCommand::Delete { key } => {
            let text = format!("{key} is deleted");
            return done(cluster, Method::Delete, &path(&key), NONE, &text).await;
        }
    }
    Ok(Answer::Yes)
}

/// Returns the argument `value`, the content of `file`, or standard input.
pub(crate) fn read_value(value: Option<String>, file: Option<PathBuf>) -> Result<Vec<u8>, Failure> {
    // The values of objects have the same size limit.
    let max_bytes = DATA_VALUE_MAX_BYTES;
    let read = match (value, file) {
        (Some(value), _) => Ok(value.into_bytes()),
        (None, Some(file)) => File::open(file).and_then(|file| bounded::read(file, max_bytes)),
        (None, None) => bounded::read(std::io::stdin(), max_bytes),
    };
    read.map_err(|error| {
        let text = format!("cannot read the value: {error}");
        // A value that is too large gets the same exit code as if a node had refused it.
        if error.kind() == ErrorKind::FileTooLarge {
            Failure::Refused(text)
        } else {
            Failure::Usage(text)
        }
    })
}

/// Writes `value` to standard output: as JSON if that is the format, as text to a terminal, and
/// otherwise unchanged.
pub(crate) fn write_value(value: &[u8]) {
    let is_terminal = std::io::stdout().is_terminal();
    if is_json() {
        let parsed =
            str::from_utf8(value).map(|text| (text, serde_json::from_str::<IgnoredAny>(text)));
        match parsed {
            Ok((_, Ok(_))) if !is_terminal => write(value),
            Ok((text, Ok(_))) => say_json(escaped_lines(text)),
            Ok((text, Err(_))) => say_json(json!(text)),
            Err(_) => say_json(json!({ "base64": BASE64.encode(value) })),
        }
    } else if is_terminal {
        say(escaped_lines(&String::from_utf8_lossy(value)));
    } else {
        write(value);
    }
}

/// Prints a token that no cluster knows yet. Nodes that start with it bootstrap a new cluster.
pub(crate) fn generate_token() -> Result<Answer, Failure> {
    let token =
        Token::generate(Grant::Join).map_err(|error| Failure::Refused(error.to_string()))?;
    if is_json() {
        say_json(json!({ "token": token.to_string() }));
    } else {
        say(token);
    }
    Ok(Answer::Yes)
}

pub(crate) async fn token(cluster: &Cluster, command: TokenCommand) -> Result<Answer, Failure> {
    match command {
        TokenCommand::Create {
            role,
            name,
            lifetime,
            uses,
        } => {
            let joins = role.0.as_str() == "join";
            let wanted = TokenRequest {
                name: name.unwrap_or_else(|| format!("{}-{}", role.0, stamp())),
                grant: role,
                expires_in_s: lifetime.map(|time| time.as_secs()),
                uses,
            };
            let made = cluster
                .change(Method::Post, "/v1/tokens", Some(&wanted))
                .await?;
            cluster.show(&made, |made: &CreatedToken| made.token.clone());
            if joins {
                let limit = lifetime.map_or_else(|| String::from("one day"), human);
                tell(format_args!(
                    "Start a node with this token in the variable TOKEN, within {limit}"
                ));
            }
        }
        TokenCommand::Generate => return generate_token(),
        TokenCommand::Revoke { name } => {
            let path = format!("/v1/tokens/{}", escape(&name));
            let text = format!("{name} is revoked");
            return done(cluster, Method::Delete, &path, NONE, &text).await;
        }
        TokenCommand::List => {
            let found: Document<TokensDocument> = cluster.get("/v1/tokens").await?;
            cluster.show(&found, |list| {
                let rows = list.tokens.iter().map(|token| {
                    let ends = token.expires_at.as_deref().map_or_default(local);
                    let age = token.expires_at.as_deref().and_then(since);
                    let state = if token.revoked {
                        "revoked"
                    } else if age.is_some_and(|age| !age.is_zero()) {
                        "expired"
                    } else if token.uses_left == Some(0) {
                        "used up"
                    } else {
                        ""
                    };
                    vec![
                        token.name.clone(),
                        token.grant.clone(),
                        local(&token.created_at),
                        ends,
                        String::from(state),
                        token.members.join(", "),
                    ]
                });
                table(
                    &["NAME", "ROLE", "CREATED", "EXPIRES", "STATE", "NODES"],
                    rows,
                )
            });
        }
    }
    Ok(Answer::Yes)
}

pub(crate) async fn authority(
    cluster: &Cluster,
    command: AuthorityCommand,
) -> Result<Answer, Failure> {
    let AuthorityCommand::Rotate { overlap, distrust } = command;
    let wanted = RotationRequest {
        overlap_s: if distrust {
            Some(0)
        } else {
            overlap.map(|time| time.as_secs().max(1))
        },
    };
    let path = "/v1/authority/rotate";
    let rotated = cluster.change(Method::Post, path, Some(&wanted)).await?;
    cluster.show(&rotated, |rotation: &RotationDocument| {
        match &rotation.former_until {
            Some(end) => format!(
                "the cluster has a new CA; clients trust the previous one until {}",
                local(end)
            ),
            None => String::from(
                "the cluster has a new CA, and the previous one is no longer trusted: create new \
                 tokens for joining and for Rust clients, and give clients the new ca.pem",
            ),
        }
    });
    Ok(Answer::Yes)
}
