//! The fixed fault schedules of the rows in `table`.

/// The leader decides to mark a crashed node down and is cut off before the decision is committed.
/// The cut ends when another leader is elected that has not marked any node down yet.
pub(super) const CUT_OFF_WHILE_DECIDING: &str = "\
    3s crash node=5 unsynced=kept operation=0 lasts=4s\n3.13s cut from=n1 to=n2 both=true \
     lasts=0.3s\n3.13s cut from=n1 to=n3 both=true lasts=0.3s\n3.13s cut from=n1 to=n4 both=true \
     lasts=0.3s\n3.13s cut from=n1 to=n5 both=true lasts=0.3s\n";

/// A disk is lost during a rollout.
pub(super) const WIPE_DURING_ROLLOUT: &str = "\
    2s mixed-builds\n2s restart node=1 older=false lasts=0.1s\n3s restart node=2 older=false \
                                              lasts=0.1s\n4s crash node=3 unsynced=kept \
                                              operation=0 lasts=0.5s\n5.5s wipe node=2 \
                                              lasts=0.1s\n5.5s delay extra=0.001s lasts=1s\n";

/// Two nodes are down for longer than any repair delay.
pub(super) const TWO_STAY_DOWN: &str = "\
    2s crash node=4 unsynced=kept operation=0 lasts=20s\n2s crash node=5 unsynced=kept operation=0 \
                                        lasts=20s\n";

/// Two replicas crash with writes in flight, and the third loses its data. Raft would have no
/// quorum.
pub(super) const LAST_REPLICA_IS_LOST: &str = "\
    2s crash node=2 unsynced=lost operation=0 lasts=3s\n2s crash node=3 unsynced=lost operation=0 \
                                               lasts=3s\n4.5s lose-store node=1 all=false \
                                               lasts=0.5s\n";

/// The only node loses its data, and restarts before a lock has expired.
pub(super) const ONLY_STORE_IS_LOST: &str = "1s lose-store node=1 all=false lasts=0.01s";

pub(super) const FLIPPED_BITS: &str = "2.5s damage node=2 pages=false lasts=0.2s";

/// Both followers are unreachable when the primary offers them a restored snapshot.
pub(super) const RESET_DURING_RESTORE: &str = "2.17s reset nodes=2,3 waits=true lasts=0.4s";

/// Two nodes have handed over to the third, which dies. Only with the profile `wan` is the failure
/// detector slower than the elections.
pub(super) const HANDED_OVER_TO_DEAD: &str = "\
    0s mixed-profiles\n4s handover node=2 force=true lasts=3s\n4s handover node=3 force=true \
                                              lasts=3s\n6s crash node=1 unsynced=lost operation=0 \
                                              lasts=0.5s\n6.002s stay\n";

/// Several heartbeats in a row get lost, but hardly ever all heartbeats for the duration of a
/// lease.
pub(super) const LOSSY_NETWORK: &str = "3s loss permille=300 lasts=10s\n";

/// Three of seven nodes start without their volumes.
pub(super) const EMPTY_VOLUMES: &str = "2s wrong-volume nodes=5,6,7 lasts=6s\n";

/// Two of three nodes accept writes without the third, and then start without their volumes. After
/// that, `ack=quorum` is turned off.
pub(super) const EMPTY_VOLUMES_AFTER_QUORUM: &str = "\
    1s policy quorum=true zones=false\n2.9s cut from=n1 to=n2 both=true lasts=0.1s\n2.9s cut \
                                                     from=n1 to=n3 both=true lasts=0.1s\n3s \
                                                     wrong-volume nodes=2,3 lasts=8s\n5s policy \
                                                     quorum=false zones=false\n";

/// Two nodes crash in turn, and a third one loses its store. The one with the older data returns
/// first.
pub(super) const CASCADE: &str = "\
    2s crash node=3 unsynced=lost operation=0 lasts=2s\n2.8s crash node=4 unsynced=lost \
                                  operation=0 lasts=4s\n3.8s lose-store node=5 all=false \
                                  lasts=0.4s\n";

/// A node restarts with another timing profile, gets its primaries back, and is then cut off.
pub(super) const ISOLATED_WITH_OTHER_PROFILE: &str = "\
    2s mixed-profiles\n2s restart node=3 older=false lasts=0.2s\n5s cut from=n3 to=n1 both=true \
                                                      lasts=3s\n5s cut from=n3 to=n2 both=true \
                                                      lasts=3s\n";

/// Three nodes stop in turn, and the last one does not return.
pub(super) const STOPS_IN_TURN: &str = "\
    2s restart node=1 older=false lasts=1.5s\n2.5s restart node=2 older=false lasts=1s\n3s restart \
                                        node=3 older=false lasts=1s\n3.002s stay\n";

/// The power fails while one node is already down, and another node does not return afterwards.
pub(super) const POWER_FAILS_WHILE_BEHIND: &str = "\
    2s crash node=1 unsynced=lost operation=0 lasts=1.5s\n3s crash node=2 unsynced=lost \
     operation=0 lasts=0.5s\n3s crash node=3 unsynced=lost operation=0 lasts=1s\n3.002s stay\n";

/// Two followers never reach each other.
pub(super) const LINK_STAYS_BROKEN: &str = "\
    2s cut from=n2 to=n3 both=true lasts=0.5s\n2.002s stay\n";

/// One of the two nodes that still take data crashes, for longer than any repair delay that `kv`
/// draws.
pub(super) const CRASH_AFTER_DRAIN: &str = "\
    2s drain node=2 on=true leave=false\n3s crash node=3 unsynced=kept operation=0 lasts=6s\n";

/// Node 2 is in the best zone for primaries.
pub(super) const ONE_PREFERRED_NODE: &str = "\
    1s zone node=2 zone=2\n1s policy quorum=false zones=true\n";

/// Two nodes acknowledge writes while the third one is cut off but still in sync, and then lose
/// their stores.
pub(super) const MAJORITY_LOSES_ITS_STORES: &str = "\
    0s default-profile\n1s policy quorum=true zones=false\n3s cut from=n1 to=n3 both=true \
     lasts=0.6s\n3s cut from=n2 to=n3 both=true lasts=0.6s\n3.4s lose-store node=1 all=false \
     lasts=0.1s\n3.4s lose-store node=2 all=false lasts=0.1s\n";

/// All nodes restart amid reset connections, and a link then breaks.
pub(super) const RESTARTS_OF_ALL: &str = "\
    1.638702s crash-many nodes=3 lasts=1.176632s\n3.393504s reset nodes=1,2,3 waits=true \
     lasts=0.07044s\n3.785648s reset nodes=1,2,3 waits=true lasts=0.008914s\n4.29524s stop-many \
     nodes=1,2,3 lasts=1.930989s\n4.364181s weight node=3 weight=2\n5.696837s deadline \
     limit=1.40388s lasts=0.511477s\n5.833478s deadline limit=2.507383s \
     lasts=0.255041s\n6.143191s reset nodes=1,2,3 waits=true lasts=0.30933s\n6.213416s stop-many \
     nodes=1,2,3 lasts=0.018296s\n6.271702s slow-disk node=1 extra=0.000256s \
     lasts=0.442682s\n6.640336s cut from=z1 to=n2 both=true lasts=0.150786s\n";

/// The node that usually leads has a slow network.
pub(super) const SLOW_NODE: &str = "\
    0s default-profile\n2.5s slow-link node=1 extra=0.06s permille=0 lasts=11s\n";

/// While a slow node is bypassed, another node dies for good.
pub(super) const CRASH_BESIDE_SLOW_NODE: &str = "\
    0s default-profile\n2.5s slow-link node=3 extra=0.06s permille=0 lasts=12s\n13.5s crash node=2 \
                                                 unsynced=lost operation=0 lasts=2s\n13.502s \
                                                 stay\n";

/// The whole network turns slow.
pub(super) const SLOW_NETWORK: &str = "\
    0s default-profile\n2.5s latency extra=0.02s lasts=8s\n";

/// A Deployment rolls two builds out and back.
pub(super) const RELEASES: &str = "1.2s mixed-builds\n1.2s platform ephemeral=true";

/// The only node restarts again and again, and so flushes its write buffer.
pub(super) const FLUSHES: &str = "\
    2s restart node=1 older=false lasts=0.2s\n3s restart node=1 older=false lasts=0.2s\n4s restart \
                                  node=1 older=false lasts=0.2s\n5s restart node=1 older=false \
                                  lasts=0.2s\n";

pub(super) const ROLLING_RESTART: &str = "\
    2s restart node=1 older=false lasts=0.1s\n4s restart node=2 older=false lasts=0.1s\n6s restart \
                                          node=3 older=false lasts=0.1s\n";

/// One of three disks is full.
pub(super) const ONE_FULL_DISK: &str = "2s full-disk node=3 lasts=6s\n";

/// The first leader restarts, and never reaches node 3, which may have become the next leader.
pub(super) const RESTART_BEHIND_A_CUT: &str = "\
    2s crash node=1 unsynced=kept operation=0 lasts=3s\n4.8s cut from=n1 to=n3 both=true \
                                               lasts=0.5s\n5.1s stay\n";

/// NTP steps the clocks of all machines for good, by more than the window of a request id. The last
/// line keeps the clients at work.
pub(super) const ALL_CLOCKS_STEP: &str = "2s wrong-clock node=1 seconds=400 lasts=0s
    2s wrong-clock node=2 seconds=400 lasts=0s
    2s wrong-clock node=3 seconds=400 lasts=0s
    12s stay";

/// A primary crashes while it waits for a slow follower. Its entries are then on the other
/// replicas, and their clients retry.
pub(super) const CRASHES_BEFORE_REPLIES: &str = "2s slow-disk node=2 extra=0.2s lasts=2s
    3s crash node=1 unsynced=kept operation=0 lasts=1s
    6s slow-disk node=3 extra=0.2s lasts=2s
    7s crash node=2 unsynced=kept operation=0 lasts=1s";
