//! The scenario with the unit of `deploy/`: a real systemd starts a node, restarts it after a
//! crash, and stops it.

use anyhow::ensure;
use xtask::harness::SystemdContainer;

use super::Test;

const VARIABLES: &str = "NODE_ID=node-1\nHTTP_ADDR=127.0.0.1:7300\nPORT=7301\n";
/// A `curl` command that retries until the node responds.
const CURL: &str =
    "curl --silent --fail --retry 20 --retry-delay 1 --retry-all-errors --max-time 30";

impl Test {
    pub(super) fn systemd(&self) -> anyhow::Result<()> {
        self.note("booting a container with systemd");
        let directory = self.cluster.directory();
        let machine = SystemdContainer::boot(directory, self.cluster.binary(), VARIABLES)?;
        let curl =
            |more: &[&str]| machine.run(&[CURL.split(' ').collect(), more.to_vec()].concat());
        let read = || curl(&["127.0.0.1:7301/kv/get?key=user:1"]);
        let record = r#"{"key":"user:1","value":"Jane"}"#;
        curl(&["--data", record, "127.0.0.1:7301/kv/set"])?;

        self.note("killing the node");
        machine.run(&["systemctl", "kill", "--signal=KILL", "my-service"])?;
        let found = read()?;
        ensure!(found.contains("Jane"), "after the crash: {found}");
        let show = |what: &str| {
            let property = format!("--property={what}");
            let shown = machine.run(&["systemctl", "show", "--value", &property, "my-service"]);
            shown.map(|output| output.trim().to_owned())
        };
        ensure!(show("NRestarts")? == "1", "systemd has not restarted it");

        self.note("stopping the node, and starting it again");
        machine.run(&["systemctl", "stop", "my-service"])?;
        let result = show("Result")?;
        let code = show("ExecMainStatus")?;
        ensure!(result == "success" && code == "0", "{result}, code {code}");
        machine.run(&["systemctl", "start", "my-service"])?;
        let found = read()?;
        ensure!(found.contains("Jane"), "after the stop: {found}");
        Ok(())
    }
}
