//! Checks who sends a request, and whether it may. `need.rs` has the table.

use std::sync::Arc;

use clusterkit_core::command::BY_MAX_BYTES;
use clusterkit_core::id::RaftId;
use clusterkit_core::security::{Permission, Proof, Standing};

use super::endpoint::Endpoint;
use super::need::{Need, READ};
use super::{Answer, ClusterApi, params};
use crate::api::v1::{RotationDocument, RotationRequest, TokenMade, TokenRequest, TokensDocument};
use crate::api::{Problem, ProblemCode};
use crate::backend::{Access, Backend};
use crate::headers::{FROM, OPERATOR};
use crate::server::{Request, Response};
use crate::{Method, input};

impl ClusterApi {
    /// Checks whether the sender of the request may make it. `None` stands for the paths of the program.
    pub(super) fn check_access(
        &self,
        head: &Request,
        endpoint: Option<&Endpoint>,
    ) -> Result<(), Problem> {
        let access = self.backend.access(head);
        if access == Access::Open {
            return Ok(());
        }
        let program = Need::Client(Permission::Data);
        let need = endpoint.map_or(program, |endpoint| Need::of(endpoint, head.method()));
        // Without encryption, another machine on the way could put its own certificate in place of the authority's.
        let is_certain =
            head.caller().proof != Proof::Plain || endpoint != Some(&Endpoint::Authority);
        let (code, message) = match access {
            _ if need == Need::Nothing && is_certain => return Ok(()),
            Access::Open => return Ok(()),
            Access::Known(standing) if need.allows(standing) => {
                return check_sender(head, standing);
            }
            Access::Anonymous { may_read: true } if need == READ => return Ok(()),
            Access::Plain { may_read: true }
                if need == READ && endpoint.is_some_and(Endpoint::is_harmless) =>
            {
                return Ok(());
            }
            Access::Anonymous { .. } => {
                let advice =
                    "this request needs a token in the header `authorization: Bearer ck1_...`";
                (ProblemCode::Unauthorized, String::from(advice))
            }
            // It asks again, and this node may know it by then.
            Access::Known(Standing::Newer(member)) => {
                let message =
                    format!("this node has not received the admission of member {member} yet");
                (ProblemCode::NotReady, message)
            }
            Access::Known(standing) => (ProblemCode::Forbidden, refusal(need, standing)),
            Access::Unproven(reason) => (ProblemCode::Unauthorized, reason),
            Access::Later(reason) => (ProblemCode::NotReady, reason),
            Access::Plain { .. } => {
                let host = head.header("host").unwrap_or("this node");
                let path = head.path();
                let message = match need {
                    Need::Node(_) => String::from(
                        "this cluster is secured: start the node with `.join_with(address, token)`",
                    ),
                    _ => format!("this cluster is secured: use https://{host}{path}"),
                };
                (ProblemCode::Forbidden, message)
            }
        };
        Err(Problem::new(code, message))
    }

    /// Returns the name of the operator who sends the request, for the log and its events: the name of the token, or in a
    /// cluster without tokens what the caller says.
    pub(super) fn operator(&self, request: &Request) -> Result<Option<Arc<str>>, Problem> {
        match self.backend.access(request) {
            Access::Known(Standing::Client(_, token)) => {
                let view = self.formed()?.view;
                let token = view.state.security().token(&token);
                // The log does not have the token that a node has written for its own machine.
                let on_machine = || Arc::from(format!("operator on {}", self.backend.info().id));
                Ok(Some(
                    token.map_or_else(on_machine, |it| Arc::clone(&it.name)),
                ))
            }
            Access::Open => match operator_header(request).as_deref().map(input::clean) {
                Some(name) if name.is_empty() || name.len() > BY_MAX_BYTES => {
                    let limit = format!("1 to {BY_MAX_BYTES} bytes");
                    Err(Problem::invalid(OPERATOR, name, limit))
                }
                name => Ok(name.map(Arc::from)),
            },
            _ => Ok(None),
        }
    }

    /// `GET /v1/authority`.
    pub(super) fn authority(&self) -> Answer {
        let found = self.backend.authorities();
        let found = found
            .ok_or_else(|| Problem::new(ProblemCode::NotReady, "this cluster is not secured"))?;
        Ok(Response::text(200, found).header("content-type", "application/x-pem-file"))
    }

    /// `POST /v1/authority/rotate`.
    pub(super) async fn rotate_authority(&self, request: &Request) -> Answer {
        self.formed()?;
        let wanted = match request.body().is_empty() {
            true => RotationRequest::default(),
            false => params::json(request)?,
        };
        let former_until = self.backend.rotate_authority(wanted).await?;
        Ok(Response::json(200, &RotationDocument::new(former_until)))
    }

    /// `GET` and `POST /v1/tokens`.
    pub(super) async fn tokens(&self, request: &Request) -> Answer {
        let formed = self.formed()?;
        if request.method() != Method::Post {
            let document = TokensDocument::from(&*formed.view.state);
            return Ok(Response::json(200, &document));
        }
        let mut wanted: TokenRequest = params::json(request)?;
        wanted.name = input::clean(&wanted.name).to_owned();
        let operator = self.operator(request)?;
        let token = self.backend.create_token(wanted, operator.as_deref());
        let token = token.await?;
        Ok(Response::json(200, &TokenMade::new(token)))
    }

    /// `DELETE /v1/tokens/{name}`.
    pub(super) async fn revoke(&self, request: &Request, name: &str) -> Answer {
        // A token may have been created with quotes or white space around its name.
        let known = TokensDocument::from(&*self.formed()?.view.state).tokens;
        let is_exact = known.iter().any(|token| token.name == name);
        let name = if is_exact { name } else { input::clean(name) };
        let operator = self.operator(request)?;
        let applied = self.backend.revoke_token(name, operator.as_deref()).await?;
        self.changed(&applied).await
    }
}

/// The client of an open stream, who may lose the permission to read.
pub(super) struct Reader {
    backend: Arc<dyn Backend>,
    head: Request,
}

impl Reader {
    pub(super) fn may_read(&self) -> bool {
        match self.backend.access(&self.head) {
            Access::Open => true,
            Access::Known(standing) => READ.allows(standing),
            Access::Anonymous { may_read } => may_read,
            Access::Plain { .. } | Access::Unproven(_) | Access::Later(_) => false,
        }
    }
}

impl ClusterApi {
    pub(super) fn reader(&self, head: &Request) -> Reader {
        let (backend, head) = (Arc::clone(&self.backend), head.clone());
        Reader { backend, head }
    }
}

/// Decodes the name of the operator: curl and the CLI send UTF-8, browsers and Python ISO 8859-1.
fn operator_header(request: &Request) -> Option<String> {
    let bytes = request.headers.get(OPERATOR)?.as_bytes();
    let latin1 = |_| bytes.iter().copied().map(char::from).collect();
    Some(String::from_utf8(bytes.to_vec()).unwrap_or_else(latin1))
}

/// Checks that a member does not speak for another one.
fn check_sender(head: &Request, standing: Standing) -> Result<(), Problem> {
    let (Standing::Member(known) | Standing::Newer(known) | Standing::Former(known)) = standing
    else {
        return Ok(());
    };
    let named = head.header(FROM).map(str::parse);
    match named {
        Some(Ok(named)) if RaftId(named) != known => {
            let message = format!("member {known} may not speak for member {named}");
            Err(Problem::new(ProblemCode::Forbidden, message))
        }
        _ => Ok(()),
    }
}

fn refusal(need: Need, standing: Standing) -> String {
    let given = match standing {
        Standing::Client(permission, _) => format!("this token has `{permission}`"),
        Standing::Joining(_) => String::from("this token is only for joining"),
        Standing::Newer(_) | Standing::Member(_) => String::from("it comes from a member"),
        Standing::Former(member) => format!("member {member} was removed from the cluster"),
    };
    match need {
        Need::Client(permission) => format!("the request needs `{permission}`; {given}"),
        _ => format!("only members may send this request; {given}"),
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_raft::transport::RpcKind;

    use super::*;

    #[test]
    fn a_removed_member_reads_nothing_more() {
        let removed = Standing::Former(RaftId(7));
        for kind in [
            RpcKind::Follow,
            RpcKind::FollowSnapshot,
            RpcKind::Program,
            RpcKind::Propose,
        ] {
            assert!(!Need::Node(kind).allows(removed), "{kind}");
            assert!(Need::Node(kind).allows(Standing::Member(RaftId(7))));
        }
        assert!(!READ.allows(removed));
    }

    const DOCUMENT: &str = include_str!("../../../docs/security.md");

    #[test]
    fn the_document_says_what_each_request_needs() {
        let rows = DOCUMENT.lines().filter_map(|line| {
            let (request, need) = line.strip_prefix("| `")?.split_once("` | ")?;
            let (method, path) = request.split_once(" /")?;
            Some((method, format!("/{path}"), need.trim_end_matches(" |")))
        });
        let rows: Vec<_> = rows.collect();
        assert!(rows.len() > 15, "{rows:?}");
        for (method, path, expected) in rows {
            let method = [Method::Get, Method::Put, Method::Post, Method::Delete]
                .into_iter()
                .find(|known| known.as_str() == method)
                .unwrap();
            let endpoint = Endpoint::resolve(&path).unwrap().unwrap();
            assert!(endpoint.allowed().contains(&method), "{method} {path}");
            let need = match Need::of(&endpoint, method) {
                Need::Nothing => String::from("nothing"),
                Need::Client(permission) => format!("`{permission}`"),
                Need::Node(kind) => panic!("{kind}"),
            };
            assert_eq!(need, expected, "{method} {path}");
        }
    }
}
