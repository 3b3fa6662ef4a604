//! A replicated service that keeps lists of items. It has the commands `add` and `remove`, and the
//! query `show`.
//!
//! Rust programs call them with `Client::write` and `Client::read`. Others send JSON to any node:
//! `POST /v1/calls/add`.
//!
//! `clusterkit dev` runs it as a local cluster, and `cargo test` runs the tests at the end of this
//! file. The calls use the port of the cluster, so secure the cluster before others can reach that
//! port.

use std::collections::{BTreeMap, BTreeSet};

use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery, answer};
use clusterkit_replica::{Error, InMemory, Options, Replica, State, Write};
use serde::{Deserialize, Serialize};

// The calls. Move them into a crate that depends on `clusterkit-client`, and that crate is your
// SDK.

#[derive(Serialize, Deserialize)]
struct Add {
    list: String,
    item: String,
}

impl TypedCommand for Add {
    const NAME: &str = "add";
    /// The length of the list.
    type Answer = usize;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.list)
    }
}

#[derive(Serialize, Deserialize)]
struct Remove {
    list: String,
    item: String,
}

impl TypedCommand for Remove {
    const NAME: &str = "remove";
    /// Whether the list had the item.
    type Answer = bool;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.list)
    }
}

#[derive(Serialize, Deserialize)]
struct Show {
    list: String,
}

impl TypedQuery for Show {
    const NAME: &str = "show";
    type Answer = BTreeSet<String>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.list)
    }
}

/// The data of one partition. It is stored, so give a new field `#[serde(default)]`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Lists {
    items: BTreeMap<String, BTreeSet<String>>,
}

/// A change of the data. Operations are stored too: add variants, but do not change them or their
/// commands.
#[derive(Serialize, Deserialize)]
enum Op {
    Add(Add),
    Remove(Remove),
}

impl State for Lists {
    type Op = Op;
    type Answer = TypedAnswer;

    /// Runs on every replica, so it must be deterministic.
    fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
        match write.op {
            Op::Add(add) => answer(add, |Add { list, item }| {
                let items = self.items.entry(list).or_default();
                items.insert(item);
                items.len()
            }),
            Op::Remove(remove) => answer(remove, |Remove { list, item }| {
                let items = self.items.get_mut(&list);
                items.is_some_and(|items| items.remove(&item))
            }),
        }
    }
}

async fn start(options: Options) -> Result<Replica<InMemory<Lists>>, Error> {
    let builder = Replica::builder(options, InMemory::<Lists>::default());
    let builder = builder.calls(|calls| {
        calls
            .command(Op::Add)
            .command(Op::Remove)
            .query(|lists, Show { list }| lists.items.get(&list).cloned().unwrap_or_default())
    });
    builder.start().await
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(run_node().await)
}

async fn run_node() -> Result<(), Box<dyn std::error::Error>> {
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    let node = start(Options::from_env()?).await?;
    Ok(node.run_until_signal().await?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clusterkit::Options;
    use clusterkit::client::Client;
    use clusterkit::options::Profile;
    use clusterkit_replica::testing::TestCluster;
    use clusterkit_replica::{InMemory, StoreDefect, check_store};

    use super::{Add, Lists, Op, Remove, Show};

    fn add(item: &str) -> Add {
        let list = String::from("shopping");
        let item = String::from(item);
        Add { list, item }
    }

    fn remove(item: &str) -> Remove {
        let list = String::from("shopping");
        let item = String::from(item);
        Remove { list, item }
    }

    /// Give it a sample of each new operation: serde can write values that it cannot read.
    #[test]
    fn the_operations_and_the_state_read_back() -> Result<(), StoreDefect> {
        let samples = [
            Op::Add(add("milk")),
            Op::Add(add("tea")),
            Op::Remove(remove("milk")),
        ];
        check_store(
            |_| Ok(InMemory::<Lists>::default()),
            &samples,
            |lists| lists.items.clone(),
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_list_survives_the_loss_of_its_primary() -> Result<(), Box<dyn std::error::Error>> {
        // The default of a test cluster fails over sooner, but takes a stall of 0.2 s for a
        // failure.
        let start =
            |_, options: Options| super::start(options.partitions(16).profile(Profile::Lan));
        let mut cluster = TestCluster::start_application(3, start).await?;
        let seeds = cluster.running().map(|node| node.address().to_owned());
        let client = Client::builder(seeds).call_deadline(Duration::from_secs(30));
        let client = client.connect().await?;

        assert_eq!(client.write(&add("milk")).await?, 1);
        assert_eq!(client.write(&add("tea")).await?, 2);
        cluster.kill_primary(b"shopping").await;
        assert!(client.write(&remove("tea")).await?);

        let list = String::from("shopping");
        assert_eq!(client.read(&Show { list }).await?, ["milk".into()].into());
        cluster.shutdown().await;
        Ok(())
    }
}
