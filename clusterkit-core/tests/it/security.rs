//! Tests of tokens in the log, and of the decision to whom a key belongs.

use std::assert_matches;
use std::sync::Arc;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::id::{ClusterId, DiskId, KeyId, LogIndex, RaftId, TokenId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::{
    AuthError, Authority, CaRotation, Claim, Grant, InvalidToken, Issuer, KeyProof, Permission,
    Principal, TOKENS_MAX, TokenRecord, Trust,
};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;

use crate::world::{World, activate, remove, spec};

const NOW: UnixMillis = UnixMillis(1_000_000);
const AUTHORITY: KeyId = KeyId::from_bytes([1; 32]);

/// A cluster of one node with a CA.
struct Secured(World);

impl Secured {
    fn new() -> Self {
        let mut secured = Self(World::formed(1, 4, 1));
        let authority = Authority {
            key: AUTHORITY,
            certificate: Arc::from([1]),
        };
        secured
            .apply(Command::AddAuthority { authority, at: NOW })
            .unwrap();
        secured
    }

    fn apply(&mut self, command: Command) -> Result<LogIndex, Rejected> {
        self.0.apply(command).map(|applied| applied.index)
    }

    fn add(
        &mut self,
        number: u16,
        change: impl FnOnce(&mut TokenRecord),
    ) -> Result<TokenId, Rejected> {
        let token = token(number, change);
        let id = token.id;
        self.apply(Command::AddToken {
            token,
            at: NOW,
            by: None,
        })
        .map(|_| id)
    }

    fn join(
        &mut self,
        number: u8,
        token: Option<TokenId>,
        at: UnixMillis,
    ) -> Result<RaftId, Rejected> {
        let id = format!("new-{number}").parse().unwrap();
        let disk = DiskId::from_bytes([100 + number; 16]);
        let mut node = NodeSpec::new(id, disk, &format!("new:{number}"));
        node.key = Some(KeyId::from_bytes([100 + number; 32]));
        node.token = token;
        let join = Command::Join {
            node,
            replaces: None,
            at,
        };
        self.apply(join).map(|index| RaftId(index.0))
    }

    fn state(&self) -> &ClusterState {
        &self.0.state
    }

    fn authenticate(&self, proof: &KeyProof) -> Result<Principal, AuthError> {
        let trust = Trust {
            operator: None,
            state: self.state(),
            token: None,
            is_certified: true,
            authorities: &[],
            members: &[],
        };
        trust.authenticate(proof, NOW)
    }
}

fn token(number: u16, change: impl FnOnce(&mut TokenRecord)) -> TokenRecord {
    let mut id = [0; 32];
    id[..2].copy_from_slice(&number.to_be_bytes());
    let mut token = TokenRecord {
        id: TokenId::from_bytes(id),
        name: Arc::from(format!("token-{number}")),
        grant: Grant::Join,
        introduction: Arc::from([2]),
        created_at: NOW,
        expires_at: None,
        uses_left: None,
        revoked: false,
    };
    change(&mut token);
    token
}

fn refused(result: Result<RaftId, Rejected>) -> InvalidToken {
    match result.unwrap_err() {
        Rejected::TokenRefused { flaw, .. } => flaw,
        other => panic!("{other}"),
    }
}

#[test]
fn a_node_joins_a_secured_cluster_only_with_a_valid_token() {
    let mut cluster = Secured::new();
    let end = UnixMillis(NOW.0 + 10);
    let id = cluster
        .add(1, |token| {
            (token.expires_at, token.uses_left) = (Some(end), Some(1))
        })
        .unwrap();
    let client = cluster
        .add(2, |token| token.grant = Grant::Use(Permission::Operate))
        .unwrap();
    assert_eq!(refused(cluster.join(1, None, NOW)), InvalidToken::Unknown);
    assert_eq!(
        refused(cluster.join(1, Some(client), NOW)),
        InvalidToken::NotForJoining
    );
    assert_eq!(
        refused(cluster.join(1, Some(id), end)),
        InvalidToken::Expired(end)
    );
    let member = cluster.join(1, Some(id), NOW).unwrap();
    assert_eq!(cluster.state().node(member).unwrap().token, Some(id));
    // The response was lost, so the node retries.
    assert!(cluster.join(1, Some(id), NOW).is_ok());
    assert_eq!(
        refused(cluster.join(2, Some(id), NOW)),
        InvalidToken::UsedUp
    );

    let open = cluster.add(3, |_| ()).unwrap();
    let name = Arc::from("token-3");
    cluster
        .apply(Command::RevokeToken {
            name,
            at: NOW,
            by: None,
        })
        .unwrap();
    assert_eq!(
        refused(cluster.join(2, Some(open), NOW)),
        InvalidToken::Revoked
    );
    // The configuration of a node still has the token.
    cluster
        .add(3, |token| token.name = Arc::from("again"))
        .unwrap();
    assert_eq!(
        refused(cluster.join(2, Some(open), NOW)),
        InvalidToken::Revoked
    );
}

#[test]
fn a_token_that_made_room_for_others_stays_ended() {
    let mut cluster = Secured::new();
    let ended = cluster
        .add(0, |token| token.expires_at = Some(NOW))
        .unwrap();
    for number in 1..=u16::try_from(TOKENS_MAX).unwrap() {
        cluster.add(number, |_| ()).unwrap();
    }
    assert!(cluster.state().security().token(&ended).is_none());
    cluster.add(0, |_| ()).unwrap();
    assert_eq!(
        refused(cluster.join(1, Some(ended), NOW)),
        InvalidToken::Unknown
    );
    let full = cluster.add(999, |_| ()).unwrap_err();
    assert_eq!(
        full.to_string(),
        "the cluster has reached its limit of 256 tokens"
    );
}

#[test]
fn the_log_decides_who_has_a_key_and_not_the_certificate() {
    let mut cluster = Secured::new();
    let token = cluster.add(1, |_| ()).unwrap();
    let member = cluster.join(1, Some(token), NOW).unwrap();
    let key = KeyId::from_bytes([101; 32]);
    let claim = |member: RaftId| Claim {
        cluster: cluster.state().cluster().unwrap(),
        member,
        since: LogIndex(member.0),
    };
    let mut proof = KeyProof {
        key,
        claim: Some(claim(member)),
        issuer: None,
    };
    let known = Ok(Principal::Member(member));
    assert_eq!(
        cluster.authenticate(&proof),
        known,
        "its certificate has expired"
    );
    proof.claim = None;
    assert_eq!(
        cluster.authenticate(&proof),
        known,
        "it has no certificate yet"
    );

    let later = RaftId(cluster.state().applied().0 + 1);
    let newer = KeyProof {
        key: KeyId::from_bytes([9; 32]),
        claim: Some(claim(later)),
        issuer: Some(Issuer::Authority(AUTHORITY)),
    };
    assert_eq!(cluster.authenticate(&newer), Ok(Principal::Newer(later)));
    let unsigned = KeyProof {
        issuer: None,
        ..newer
    };
    assert_eq!(cluster.authenticate(&unsigned), Err(AuthError::Unknown));
    let foreign = Claim {
        cluster: ClusterId::from_bytes([77; 16]),
        ..claim(member)
    };
    let foreign = KeyProof {
        key,
        claim: Some(foreign),
        issuer: Some(Issuer::Authority(AUTHORITY)),
    };
    assert_eq!(cluster.authenticate(&foreign), Err(AuthError::Unknown));

    let mut stolen = KeyProof {
        claim: Some(claim(member)),
        ..newer
    };
    assert_eq!(
        cluster.authenticate(&stolen),
        Err(AuthError::OtherKey(member))
    );
    cluster.apply(remove(member.0, true)).unwrap();
    stolen.key = key;
    assert_eq!(cluster.authenticate(&stolen), Ok(Principal::Former(member)));
    stolen.key = KeyId::from_bytes([9; 32]);
    assert_eq!(
        cluster.authenticate(&stolen),
        Err(AuthError::Removed(member))
    );
}

#[test]
fn before_a_cluster_exists_its_nodes_have_their_token_in_common() {
    let empty = ClusterState::new();
    let own = TokenId::from_bytes([1; 32]);
    let other = TokenId::from_bytes([2; 32]);
    let trust = Trust {
        operator: None,
        state: &empty,
        token: Some(own),
        is_certified: false,
        authorities: &[],
        members: &[],
    };
    let signed_by = |token| KeyProof {
        key: KeyId::from_bytes([3; 32]),
        claim: None,
        issuer: Some(Issuer::Token(token)),
    };
    assert_eq!(
        trust.authenticate(&signed_by(own), NOW),
        Ok(Principal::Joining(own))
    );
    let unknown = Err(AuthError::Token(InvalidToken::Unknown));
    assert_eq!(trust.authenticate(&signed_by(other), NOW), unknown);
}

fn authority(number: u8) -> Authority {
    Authority {
        key: KeyId::from_bytes([number; 32]),
        certificate: Arc::from([number]),
    }
}

fn replace(former: Option<u8>, new: u8) -> Command {
    let succession = former.map(|former| CaRotation {
        former: authority(former).key,
        link: Arc::from([3]),
        back: Arc::from([4]),
        since: NOW,
        until: UnixMillis(NOW.0 + 10),
    });
    Command::ReplaceAuthority {
        authority: authority(new),
        succession,
        at: NOW,
        by: None,
    }
}

/// Returns the CAs from which a node accepts the certificate of a newer member.
fn trusted(cluster: &Secured, learned: &[KeyId]) -> Vec<u8> {
    let later = RaftId(cluster.state().applied().0 + 1);
    let claim = Claim {
        cluster: cluster.state().cluster().unwrap(),
        member: later,
        since: LogIndex(later.0),
    };
    let is_trusted = |number: &u8| {
        let proof = KeyProof {
            key: KeyId::from_bytes([9; 32]),
            claim: Some(claim),
            issuer: Some(Issuer::Authority(authority(*number).key)),
        };
        let trust = Trust {
            operator: None,
            state: cluster.state(),
            token: None,
            is_certified: true,
            authorities: learned,
            members: &[],
        };
        trust.authenticate(&proof, NOW) == Ok(Principal::Newer(later))
    };
    (1..=5).filter(is_trusted).collect()
}

#[test]
fn a_former_authority_counts_until_it_is_dropped() {
    let mut cluster = Secured::new();
    cluster.apply(replace(Some(1), 2)).unwrap();
    assert_eq!(trusted(&cluster, &[]), [1, 2]);
    // The response was lost, so the node retries.
    cluster.apply(replace(Some(1), 2)).unwrap();
    let refused = cluster.apply(replace(Some(2), 3)).unwrap_err();
    let until = UnixMillis(NOW.0 + 10);
    assert_eq!(refused, Rejected::AuthorityChanging { until });
    let refused = cluster.apply(replace(Some(1), 3)).unwrap_err();
    assert_eq!(refused, Rejected::AuthorityReplaced);

    let drop = |number: u8| Command::DropAuthority {
        authority: authority(number).key,
        at: NOW,
    };
    cluster.apply(drop(2)).unwrap();
    assert_eq!(trusted(&cluster, &[]), [1, 2], "2 is the newest");
    cluster.apply(drop(1)).unwrap();
    let learned = [1, 4].map(|number| authority(number).key);
    assert_eq!(
        trusted(&cluster, &learned),
        [2, 4],
        "the node learned of 4 before its log has it"
    );
    let refused = cluster.apply(replace(Some(2), 1)).unwrap_err();
    assert_eq!(refused, Rejected::AuthorityReplaced);
    cluster.state().check_invariants().unwrap();
}

#[test]
fn a_stolen_authority_is_refused_at_once_even_while_it_is_being_replaced() {
    let mut cluster = Secured::new();
    cluster.apply(replace(Some(1), 2)).unwrap();
    cluster.apply(replace(None, 3)).unwrap();
    let learned = [1, 2].map(|number| authority(number).key);
    assert_eq!(trusted(&cluster, &learned), [3]);
    cluster.state().check_invariants().unwrap();

    let mut open = World::formed(1, 4, 1);
    let refused = open.apply(replace(None, 3)).unwrap_err();
    assert_eq!(refused, Rejected::NotSecured);
}

#[test]
fn a_token_gets_an_introduction_of_the_newest_authority_only() {
    let mut cluster = Secured::new();
    let token = cluster.add(1, |_| ()).unwrap();
    let revoked = cluster.add(2, |token| token.revoked = true).unwrap();
    cluster.apply(replace(Some(1), 2)).unwrap();
    let mut introduce = |token: TokenId, by: u8| {
        let command = Command::Introduce {
            token,
            authority: authority(by).key,
            introduction: Arc::from([10 + by]),
            at: NOW,
        };
        cluster.apply(command).unwrap();
        let record = cluster.state().security().token(&token).unwrap();
        record.introduction.to_vec()
    };
    assert_eq!(introduce(token, 1), [2]);
    assert_eq!(introduce(token, 2), [12]);
    assert_eq!(introduce(revoked, 2), [2]);
}

#[test]
fn a_token_that_has_ended_gives_up_its_name() {
    let mut cluster = Secured::new();
    let revoke = || Command::RevokeToken {
        name: Arc::from("ada"),
        at: NOW,
        by: None,
    };
    let named = |token: &mut TokenRecord| token.name = Arc::from("ada");
    let first = cluster.add(1, named).unwrap();
    let refused = cluster.add(2, named).unwrap_err();
    assert_matches!(refused, Rejected::TokenNameInUse { .. });
    cluster.apply(revoke()).unwrap();
    let second = cluster.add(2, named).unwrap();
    let flaw = |cluster: &Secured, id| cluster.state().security().token(&id).unwrap().flaw(NOW);
    assert_eq!(flaw(&cluster, first), Some(InvalidToken::Revoked));
    assert_eq!(flaw(&cluster, second), None);
    cluster.apply(revoke()).unwrap();
    assert_eq!(flaw(&cluster, second), Some(InvalidToken::Revoked));
}

#[test]
fn a_node_that_joined_on_another_disk_may_do_so_again_until_an_operator_removes_it() {
    let mut world = World::formed(3, 4, 1);
    let rejoin = |world: &mut World, member: u64, disk: u8, time: u64| {
        world.down(&[member]);
        let mut node = world.state.node(RaftId(member)).unwrap().spec.clone();
        node.disk = DiskId::from_bytes([disk; 16]);
        let join = Command::Join {
            node,
            replaces: Some(RaftId(member)),
            at: UnixMillis(time),
        };
        let joined = world.ok(join).node.unwrap().0;
        world.ok(activate(joined));
        joined
    };
    let first = world.state.node_by_id("n3").unwrap().raft_id.0;
    let second = rejoin(&mut world, first, 101, 5_000);
    let third = rejoin(&mut world, second, 102, 6_000);
    let replaced = |world: &World| {
        let members = [first, second, third].map(RaftId);
        members.map(|member| world.state.was_replaced(member))
    };
    assert_eq!(replaced(&world), [true, true, false]);
    world.ok(remove(third, true));
    assert_eq!(replaced(&world), [false; 3]);
    // Another machine gets the id.
    let mut other = spec(3);
    other.disk = DiskId::from_bytes([103; 16]);
    world.ok(Command::Join {
        node: other,
        replaces: None,
        at: UnixMillis(9_000),
    });
    assert_eq!(replaced(&world), [false; 3]);
}

#[test]
fn a_node_that_was_off_recognises_the_members_that_it_knew_whatever_the_authority_is_now() {
    let member = RaftId(7);
    let key = KeyId::from_bytes([7; 32]);
    let trust = Trust {
        operator: None,
        state: &ClusterState::new(),
        token: None,
        is_certified: true,
        authorities: &[],
        members: &[(member, key)],
    };
    let authenticate = |key| {
        let claim = Claim {
            cluster: ClusterId::from_bytes([3; 16]),
            member,
            since: LogIndex(7),
        };
        let claim = Some(claim);
        let issuer = None;
        trust.authenticate(&KeyProof { key, claim, issuer }, NOW)
    };
    assert_eq!(authenticate(key), Ok(Principal::Newer(member)));
    let other = KeyId::from_bytes([8; 32]);
    assert_eq!(authenticate(other), Err(AuthError::Unknown));
}
