//! Bootstrap scenarios: the nodes must form one cluster, whatever seeds they have and in whatever
//! order they start.

use super::Test;

/// Host name that resolves to all nodes.
const NAME: &str = "nodes.test";

/// The seeds of each node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Seeds {
    Others,
    SelfFirst,
    SelfLast,
}

impl Test {
    pub(super) async fn first_contact(&mut self, shape: Seeds) -> anyhow::Result<()> {
        for id in &self.ids {
            let own = self.addresses(std::slice::from_ref(id))?;
            let mut seeds = self.addresses(&self.ids)?;
            seeds.retain(|seed| *seed != own[0]);
            match shape {
                Seeds::Others => {}
                Seeds::SelfFirst => seeds.insert(0, own[0].clone()),
                Seeds::SelfLast => seeds.push(own[0].clone()),
            }
            self.cluster.set_seeds(id, &seeds)?;
        }
        self.bootstrap().await
    }

    pub(super) async fn seeds_one_name(&mut self) -> anyhow::Result<()> {
        self.cluster.network()?.name_all(NAME)?;
        for id in &self.ids {
            let seed = format!("{NAME}:{}", self.cluster.member(id)?.http_port);
            self.cluster.set_seeds(id, &[seed])?;
        }
        self.bootstrap().await
    }

    pub(super) async fn seeds_in_order(&mut self) -> anyhow::Result<()> {
        let all = self.addresses(&self.ids)?;
        let names_all = self.rng.bool();
        for (number, id) in self.ids.iter().enumerate() {
            let seeds = if names_all { &all } else { &all[..number] };
            self.cluster.set_seeds(id, seeds)?;
            self.cluster
                .set_option(id, "EXPECT", all.len().to_string())?;
        }
        self.start_with_pauses(&self.ids.clone(), 4_000).await?;
        self.met().await
    }

    pub(super) async fn service_as_port(&mut self) -> anyhow::Result<()> {
        let seeds = self.addresses(&self.ids)?;
        for (number, id) in self.ids.iter().enumerate() {
            let member = self.cluster.member(id)?;
            let http = member.http_port;
            let kv = member.kv_port;
            let host = ["", "0.0.0.0"][number % 2];
            self.cluster
                .set_option(id, "HTTP_ADDR", format!(":{http}"))?;
            self.cluster.set_option(id, "INSECURE_NETWORK", "true")?;
            self.cluster.set_option(id, "KV_ADDR", format!(":{kv}"))?;
            self.cluster
                .set_option(id, "KV_ADVERTISE_ADDR", format!("{host}:{kv}"))?;
            self.cluster.set_seeds(id, &seeds)?;
        }
        self.bootstrap().await
    }

    /// Starts all nodes for the first time.
    async fn bootstrap(&mut self) -> anyhow::Result<()> {
        self.start_in_any_order().await?;
        self.met().await
    }

    async fn met(&mut self) -> anyhow::Result<()> {
        self.healed("the nodes to form one cluster").await?;
        self.write().await
    }
}
