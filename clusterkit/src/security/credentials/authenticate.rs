//! Authenticates peers and clients: which principal a key or a token belongs to, and what the TLS
//! layer trusts.
//!
//! The rules are in `clusterkit_core::security`.

use clusterkit_base::net::Expect;
use clusterkit_core::id::TokenId;
use clusterkit_core::security::{
    AuthError, Authority, Grant, InvalidToken, Issuer, KeyProof, Principal, Proof, Trust,
};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::server::Request;
use clusterkit_tls::{Authenticator, Token, TrustAnchors};

use super::Credentials;
use crate::security::access::Access;

impl Credentials {
    /// Returns the principal that holds the key in `proof`.
    pub(crate) fn authenticate(&self, proof: &KeyProof) -> Result<Principal, AuthError> {
        self.with_trust(|trust, now| trust.authenticate(proof, now))
    }

    fn with_trust<T>(&self, check: impl FnOnce(&Trust<'_>, UnixMillis) -> T) -> T {
        let state = self.state();
        let known = self.known.load();
        let trust = Trust {
            state: &state,
            token: known.token.as_ref().map(|(_, id)| *id),
            operator: Some(self.operator_id),
            is_certified: known.kept.certified.is_some(),
            authorities: &known.authorities,
            members: &self.members,
        };
        check(&trust, self.clock.wall())
    }

    /// Authenticates the sender of an HTTP request from its head.
    pub(crate) fn access(&self, head: &Request) -> Access {
        // A value of this header that is not a ClusterKit token belongs to the application.
        let given = head.header("authorization");
        let given = given.and_then(clusterkit_base::input::bearer);
        // A forwarding node has already checked its client's token, which may be valid only on that
        // node. Here, the forwarding node's own key is authenticated instead.
        let is_forwarded = matches!(head.caller().proof, Proof::Key(_))
            && head.header(clusterkit_http::headers::FORWARDED).is_some();
        let given = given.filter(|text| text.starts_with("ck1_") && !is_forwarded);
        let (result, token) = match (&head.caller().proof, given) {
            (Proof::Plain, Some(_)) => {
                let advice = "this token has crossed the network without encryption: revoke it, \
                              and use https";
                return Access::Unauthenticated(String::from(advice));
            }
            (Proof::Plain, None) => return Access::Plain { may_read: false },
            (_, Some(token)) => match token.parse::<Token>() {
                Ok(token) if token.grant() == Grant::Join => {
                    let advice = "this token is only for joining: create another one for requests";
                    return Access::Unauthenticated(String::from(advice));
                }
                Ok(token) => {
                    let id = token.id();
                    let result = self.with_trust(|trust, now| trust.authenticate_token(id, now));
                    (result, Some(id))
                }
                Err(error) => return Access::Unauthenticated(error.to_string()),
            },
            (Proof::Key(proof), None) => {
                let token = match proof.issuer {
                    Some(Issuer::Token(token)) => Some(token),
                    _ => None,
                };
                (self.authenticate(proof), token)
            }
            _ => return Access::Anonymous { may_read: false },
        };
        match result {
            Ok(principal) => Access::Known(principal),
            Err(unknown @ AuthError::Token(InvalidToken::Unknown)) => {
                Access::Later(unknown.to_string())
            }
            // This node may not have opened its Raft log yet.
            Err(error) if !self.state().is_secured() => Access::Later(error.to_string()),
            Err(error) => {
                let state = self.state();
                let known = token.and_then(|id| state.security().token(&id));
                let name = known.map_or_default(|record| format!(" `{}`", record.name));
                let reason = error.to_string();
                Access::Unauthenticated(reason.replacen(
                    "the token",
                    &format!("the token{name}"),
                    1,
                ))
            }
        }
    }
}

impl Authenticator for Credentials {
    fn anchors(&self) -> TrustAnchors {
        let state = self.state();
        let known = self.known.load();
        let mut authorities = state.security().authorities.clone();
        let is_new = |authority: &&Authority| {
            !authorities.contains(authority) && !state.security().is_former(&authority.key)
        };
        let learned: Vec<_> = known
            .kept
            .authorities
            .iter()
            .filter(is_new)
            .cloned()
            .collect();
        authorities.extend(learned);
        // Expired and revoked tokens are recognised too, so that their holders learn why they are
        // rejected.
        let tokens = state.security().tokens.iter();
        let mut tokens: Vec<TokenId> = tokens.map(|token| token.id).collect();
        if state.is_secured() {
            tokens.push(self.operator_id);
        } else {
            tokens.extend(known.token.as_ref().map(|(_, id)| *id));
        }
        TrustAnchors {
            authorities,
            tokens,
        }
    }

    fn now(&self) -> UnixMillis {
        self.clock.wall()
    }

    fn refresh(&self) {
        if **self.shown.load() != *self.state().security()
            && let Err(error) = self.update_keyring()
        {
            tracing::warn!(%error, "could not install the new certificates");
        }
    }

    fn introduced(&self, authority: Authority) {
        // A member learns its CAs only from the Raft log.
        if !self.is_certified() {
            self.change_in_memory(|kept| kept.authorities = vec![authority.clone()]);
        }
    }

    fn accept(&self, proof: &KeyProof, expect: Expect) -> Result<(), String> {
        let found = match self.authenticate(proof) {
            Ok(found) => found,
            Err(_) if !self.is_certified() => {
                let text = "the node at this address does not know the token: it is a wrong \
                            address, another cluster, or a man in the middle";
                return Err(String::from(text));
            }
            Err(error) => return Err(error.to_string()),
        };
        match (expect, found) {
            (Expect::Holder(key), _) if key != proof.key => Err(String::from(
                "the node at this address has a different key from the one that it announced",
            )),
            (
                Expect::Member(wanted),
                Principal::Member(found) | Principal::Newer(found) | Principal::Former(found),
            ) => {
                if found == wanted {
                    Ok(())
                } else {
                    Err(format!(
                        "member {found} responded instead of member {wanted}"
                    ))
                }
            }
            (
                Expect::Any | Expect::Holder(_),
                Principal::Member(_) | Principal::Newer(_) | Principal::Joining(_),
            ) => Ok(()),
            _ => Err(String::from("the peer is not the expected member")),
        }
    }
}
