//! Authentication and authorisation of requests, and the token and CA endpoints. `permissions.rs`
//! has the access rules.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::input;
use clusterkit_core::command::BY_MAX_BYTES;
use clusterkit_core::id::RaftId;
use clusterkit_core::security::{Permission, Principal, Proof};
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    CreatedToken, RotationDocument, RotationRequest, TokenRequest, TokensDocument,
};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::headers::{CALLER, FROM, OPERATOR};
use clusterkit_http::query::escape;
use clusterkit_http::server::{Handler, Request, Response};
use futures_util::FutureExt as _;

use super::endpoint::Endpoint;
use super::permissions::{READ, Requirement};
use super::{Authenticator, ClusterApi, RouteResult, params};
use crate::node::inner::Inner;
use crate::security::access::Access;
use crate::security::ca::Overlap;

/// How often the token of a request to the application is checked again while the request lasts.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

const REVOKED: &str = "the credentials of this request are no longer valid";

impl Inner {
    /// Authenticates the request with this head.
    pub(super) fn access_of(&self, head: &Request) -> Access {
        let Some(credentials) = &self.security.credentials else {
            return Access::Open;
        };
        let reception = &self.settings.reception;
        match credentials.access(head) {
            Access::Plain { .. } => Access::Plain {
                may_read: reception.plain_reads,
            },
            Access::Anonymous { .. } => Access::Anonymous {
                may_read: reception.open_reads,
            },
            // A node needs Raft messages from a member that it does not know yet only while it
            // hears from no leader.
            Access::Known(Principal::Newer(member)) if self.ownership.has_lease() => {
                let text = format!("this node has a leader, and does not know member {member}");
                Access::Later(text)
            }
            // A node with a lease already knows the newest tokens, so a later retry would not help.
            Access::Later(reason) if self.ownership.has_lease() => Access::Unauthenticated(reason),
            access => access,
        }
    }
}

impl ClusterApi {
    fn access(&self, head: &Request) -> Access {
        (self.authenticate)(head)
    }

    /// Lets `application` handle `request`. The handler and its stream end when the caller's token
    /// is revoked or expires.
    pub(super) async fn handle_while_authorised(
        &self,
        application: &dyn Handler,
        request: Request,
    ) -> Response {
        let mut revoked = Box::pin(self.reader(&request).revoked());
        let response = tokio::select! {
            biased;
            response = application.handle(request) => response,
            () = &mut revoked =>
                return Response::problem(&Problem::new(ProblemCode::OutcomeUnknown, REVOKED)),
        };
        response.until(revoked.map(|()| REVOKED))
    }

    /// Returns the escaped name of the caller's token. The token that a node writes for its own
    /// machine has no name. A successor token such as `billing+2` is treated as `billing`, so that
    /// a retry can span a token rotation.
    pub(super) fn caller_name(&self, head: &Request) -> Option<String> {
        let Access::Known(Principal::Client(_, token)) = self.access(head) else {
            return None;
        };
        let view = self.node.served_control()?.view();
        let name = &view.state.security().token(&token)?.name;
        let caller = name.split('+').next().filter(|caller| !caller.is_empty());
        Some(escape(caller.unwrap_or(name)))
    }

    /// Tells the application who has sent `request`, because request ids are scoped to their
    /// caller. Only a member may name a caller other than itself.
    pub(super) fn name_caller(&self, request: &mut Request) {
        if matches!(self.access(request), Access::Known(Principal::Member(_))) {
            return;
        }
        let name = self.caller_name(request);
        request.replace_header(CALLER, name);
    }

    /// Checks that the sender is authorised to make the request. `None` stands for the
    /// application's paths.
    pub(super) fn check_access(
        &self,
        head: &Request,
        endpoint: Option<&Endpoint>,
    ) -> Result<(), Problem> {
        let access = self.access(head);
        if access == Access::Open {
            return Ok(());
        }
        let application = Requirement::Client(Permission::Data);
        let required = endpoint.map_or(application, |endpoint| {
            Requirement::of(endpoint, head.method())
        });
        // Over plaintext, a man in the middle could replace the CA certificate.
        let is_tamper_proof =
            head.caller().proof != Proof::Plain || endpoint != Some(&Endpoint::Authority);
        let (code, message) = match access {
            _ if required == Requirement::Public && is_tamper_proof => return Ok(()),
            Access::Open => return Ok(()),
            Access::Known(principal) if required.allows(principal) => {
                return check_sender(head, principal);
            }
            Access::Anonymous { may_read: true } if required == READ => return Ok(()),
            Access::Plain { may_read: true }
                if required == READ && endpoint.is_some_and(Endpoint::allows_plaintext) =>
            {
                return Ok(());
            }
            Access::Anonymous { .. } => {
                let advice =
                    "this request needs a token in the header `authorization: Bearer ck1_...`";
                (ProblemCode::Unauthorized, String::from(advice))
            }
            // The member retries, and by then this node may have applied the Raft entry that added
            // the member.
            Access::Known(Principal::Newer(member)) => {
                let message =
                    format!("this node has not received the admission of member {member} yet");
                (ProblemCode::NotReady, message)
            }
            Access::Known(principal) => (
                ProblemCode::Forbidden,
                forbidden_message(required, principal),
            ),
            Access::Unauthenticated(reason) => (ProblemCode::Unauthorized, reason),
            Access::Later(reason) => (ProblemCode::NotReady, reason),
            Access::Plain { .. } => {
                let host = head.header("host").unwrap_or("this node");
                let path = head.path();
                let message = match required {
                    Requirement::Node(_) => String::from(
                        "this cluster is secured: start the node with `.join_with(address, token)`",
                    ),
                    _ => format!("this cluster is secured: use https://{host}{path}"),
                };
                (ProblemCode::Forbidden, message)
            }
        };
        Err(Problem::new(code, message))
    }

    /// Returns the name of the operator who sends the request, for the Raft log and its events: the
    /// name of the token, or in a cluster without tokens the name that the caller claims.
    pub(super) fn operator(&self, request: &Request) -> Result<Option<Arc<str>>, Problem> {
        match self.access(request) {
            Access::Known(Principal::Client(_, token)) => {
                let view = self.formed()?.view;
                let token = view.state.security().token(&token);
                // The token that a node writes for its own machine is not in the replicated state.
                let on_machine = || Arc::from(format!("operator on {}", self.node.local.spec.id));
                Ok(Some(token.map_or_else(on_machine, |record| {
                    Arc::clone(&record.name)
                })))
            }
            Access::Open => Ok(operator_header(request)?.map(Arc::from)),
            _ => Ok(None),
        }
    }

    /// `GET /v1/authority`.
    pub(super) fn authority(&self) -> RouteResult {
        let credentials = self.node.security.credentials.as_ref();
        let found = credentials.map(|credentials| credentials.authorities());
        let found = found
            .ok_or_else(|| Problem::new(ProblemCode::NotReady, "this cluster is not secured"))?;
        Ok(Response::text(200, found).header("content-type", "application/x-pem-file"))
    }

    /// `POST /v1/authority/rotate`.
    pub(super) async fn rotate_authority(&self, request: &Request) -> RouteResult {
        self.formed()?;
        let body = if request.body().is_empty() {
            RotationRequest::default()
        } else {
            params::json(request)?
        };
        let overlap = match body.overlap_s {
            None => Overlap::DAYS_30,
            Some(0) => Overlap::None,
            Some(seconds) => Overlap::For(Duration::from_secs(seconds)),
        };
        let former_until = self.node.security.rotate_authority(overlap).await?;
        Ok(Response::json(200, &RotationDocument::new(former_until)))
    }

    /// `GET` and `POST /v1/tokens`.
    pub(super) async fn tokens(&self, request: &Request) -> RouteResult {
        let formed = self.formed()?;
        if request.method() != Method::Post {
            let document = TokensDocument::from(&*formed.view.state);
            return Ok(Response::json(200, &document));
        }
        let mut body: TokenRequest = params::json(request)?;
        body.name = params::name("name", &body.name)?.to_owned();
        let operator = self.operator(request)?;
        let lifetime = body.expires_in_s.map(Duration::from_secs);
        let security = &self.node.security;
        let operator = operator.as_deref();
        let creating =
            security.create_token(body.grant.0, &body.name, lifetime, body.uses, operator);
        let token = creating.await?.to_string();
        Ok(Response::json(200, &CreatedToken::new(token)))
    }

    /// `DELETE /v1/tokens/{name}`.
    pub(super) async fn revoke(&self, request: &Request, name: &str) -> RouteResult {
        // A token may have been created with quotes or white space around its name.
        let known = TokensDocument::from(&*self.formed()?.view.state).tokens;
        let is_exact = known.iter().any(|token| token.name == name);
        let name = if is_exact { name } else { input::clean(name) };
        let operator = self.operator(request)?;
        let applied = self
            .node
            .security
            .revoke_token(name, operator.as_deref())
            .await?;
        self.changed(&applied).await
    }
}

/// The client of an open stream, whose read permission may be revoked at any time.
pub(super) struct Reader {
    node: Arc<Inner>,
    authenticate: Authenticator,
    head: Request,
}

impl Reader {
    /// Waits until the client's credentials are rejected. For a forwarded request, the forwarding
    /// node watches the credentials of its own client.
    async fn revoked(self) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            match (self.authenticate)(&self.head) {
                Access::Unauthenticated(_) | Access::Known(Principal::Former(_)) => return,
                Access::Open => return std::future::pending().await,
                _ => {}
            }
        }
    }

    pub(super) fn may_read(&self) -> bool {
        match (self.authenticate)(&self.head) {
            Access::Open => true,
            Access::Known(principal) => READ.allows(principal),
            Access::Anonymous { may_read } => may_read,
            Access::Plain { .. } | Access::Unauthenticated(_) | Access::Later(_) => false,
        }
    }

    pub(super) async fn cut_off(&self) {
        self.node.contact.lost().await;
    }

    /// Returns whether the node still serves the state of its cluster. It stops doing so when it is
    /// removed.
    pub(super) fn is_served(&self) -> bool {
        self.node.served_control().is_some()
    }
}

impl ClusterApi {
    pub(super) fn reader(&self, head: &Request) -> Reader {
        Reader {
            node: Arc::clone(&self.node),
            authenticate: Arc::clone(&self.authenticate),
            head: head.head(),
        }
    }
}

/// Returns the name that the operator has given.
fn operator_header(request: &Request) -> Result<Option<&str>, Problem> {
    let Some(header) = request.header_bytes(OPERATOR) else {
        return Ok(None);
    };
    let refuse = |limit: &str| Problem::invalid(OPERATOR, String::from_utf8_lossy(header), limit);
    let name = str::from_utf8(header).map_err(|_| refuse("UTF-8"))?;
    let name = input::value(name).map_err(refuse)?;
    if name.is_empty() || name.len() > BY_MAX_BYTES {
        return Err(refuse(&format!("1 to {BY_MAX_BYTES} bytes")));
    }
    Ok(Some(name))
}

/// Checks that a member does not impersonate another one.
fn check_sender(head: &Request, principal: Principal) -> Result<(), Problem> {
    let (Principal::Member(known) | Principal::Newer(known) | Principal::Former(known)) = principal
    else {
        return Ok(());
    };
    let named = head.header(FROM).map(str::parse);
    match named {
        Some(Ok(named)) if RaftId(named) != known => {
            let message = format!("member {known} may not send requests as member {named}");
            Err(Problem::new(ProblemCode::Forbidden, message))
        }
        _ => Ok(()),
    }
}

fn forbidden_message(required: Requirement, principal: Principal) -> String {
    let given = match principal {
        Principal::Client(permission, _) => format!("this token has `{permission}`"),
        Principal::Joining(_) => String::from("this token is only for joining"),
        Principal::Newer(_) | Principal::Member(_) => String::from("it comes from a member"),
        Principal::Former(member) => format!("member {member} was removed from the cluster"),
    };
    match required {
        Requirement::Client(permission) => format!("the request needs `{permission}`; {given}"),
        _ => format!("only members may send this request; {given}"),
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_base::transport::RpcKind;

    use super::*;

    #[test]
    fn a_removed_member_reads_nothing_more() {
        let removed = Principal::Former(RaftId(7));
        for kind in [
            RpcKind::Follow,
            RpcKind::FollowSnapshot,
            RpcKind::Program,
            RpcKind::Propose,
        ] {
            assert!(!Requirement::Node(kind).allows(removed), "{kind}");
            assert!(Requirement::Node(kind).allows(Principal::Member(RaftId(7))));
        }
        assert!(!READ.allows(removed));
    }

    #[test]
    fn the_document_says_what_each_request_needs() {
        let document = std::fs::read_to_string("../docs/guides/operations/security.md").unwrap();
        let rows = document.lines().filter_map(|line| {
            let (request, required) = line.strip_prefix("| `")?.split_once("` | ")?;
            let (method, path) = request.split_once(" /")?;
            Some((method, format!("/{path}"), required.trim_end_matches(" |")))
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
            let required = match Requirement::of(&endpoint, method) {
                Requirement::Public => String::from("nothing"),
                Requirement::Client(permission) => format!("`{permission}`"),
                Requirement::Node(kind) => panic!("{kind}"),
            };
            assert_eq!(required, expected, "{method} {path}");
        }
    }
}
