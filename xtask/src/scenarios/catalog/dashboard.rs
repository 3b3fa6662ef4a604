//! The scenario in which a browser looks at the dashboard while nodes are drained, killed and
//! restarted.

use std::time::Duration;

use anyhow::{Context, ensure};
use xtask::harness::{Browser, Cluster};
use xtask::workspace;

use super::{RECOVERY_TIMEOUT, Test};

/// The directory of the screenshots, relative to the root of the workspace.
const PICTURES: &str = "target/dashboard";
/// The directory of the screenshots that the guide shows.
const GUIDE: &str = "docs/img";
/// The maximum number of elements in the page when it shows a large cluster.
const ELEMENTS_MAX: u64 = 1_500;
/// The maximum number of bars that the page may draw for one change of a large cluster: a few for
/// each row and every two pixels.
const BARS_MAX: u64 = 200_000;
const SHOWN: [&str; 3] = ["balancing", "preview", "down"];
/// A script that makes the page's next preview of a rebalance show the moves that the paused
/// balancer holds back. Without the pause, the cluster may carry out these moves before the page
/// has requested the preview.
const PREVIEW_PAUSED_BALANCE: &str = "const real = window.fetch;
    window.fetch = async (path, options) => {
        if (!path.endsWith('/v1/rebalance?dry_run=true')) return real(path, options);
        window.fetch = real;
        const { id } = await (await real(path, options)).json();
        const held = await real('../v1/pauses/balance?dry_run=true', { method: 'DELETE' });
        return Response.json({ ...await held.json(), id });
    }";

/// Replaces the screenshots in the guide with the screenshots of the last run.
pub(in crate::scenarios) fn renew_pictures() -> anyhow::Result<()> {
    let root = workspace::root()?;
    for name in SHOWN {
        let from = format!("{PICTURES}/{name}.png");
        let to = format!("{GUIDE}/dashboard-{name}.png");
        std::fs::copy(root.join(&from), root.join(&to)).with_context(|| from)?;
        println!("{to}");
    }
    Ok(())
}

impl Test {
    pub(super) async fn dashboard(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let mut ids = self.shuffled_ids();
        let shown_by = ids.pop().context("no node")?;
        let url = format!("http://{}/ui/", self.cluster.member(&shown_by)?.address());
        let browser = Browser::open(self.cluster.directory(), &url).await?;
        let looked = self.look_and_click(&browser, &ids).await;
        browser.close().await?;
        looked
    }

    pub(super) async fn dashboard_large(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let id = self.any()?;
        let url = format!("http://{}/ui/", self.cluster.member(&id)?.address());
        let browser = Browser::open(self.cluster.directory(), &url).await?;
        let looked = self.look_at_a_large_cluster(&browser).await;
        browser.close().await?;
        looked
    }

    /// Lets the page display 100 nodes and 16,384 partitions. The page must stay small and quick.
    async fn look_at_a_large_cluster(&mut self, browser: &Browser) -> anyhow::Result<()> {
        browser.reopen_after(include_str!("large.js")).await?;
        let partitions = "16,384 partitions from left to right";
        self.shows(browser, "#pointed", partitions, "large").await?;
        self.check_load(browser, "busy opening 100 nodes").await?;
        for zone in ["a", "b", "c", "d", "e"] {
            let row = format!("document.querySelector(\"[data-row='zone {zone}'] button\")");
            browser.run(&format!("{row}.click()"), &[]).await?;
        }
        let last = "[data-row='node node-100'] .id";
        self.shows(browser, last, "node-100", "large-open").await?;
        self.check_load(browser, "busy with 100 rows").await?;

        browser.run("drawn = looks = 0", &[]).await?;
        let look = async |_: &Cluster| {
            let looks = browser.run("return looks", &[]).await?;
            ensure!(
                looks.as_u64() >= Some(3),
                "the page has asked {looks} times"
            );
            Ok(())
        };
        self.cluster
            .wait_until("the page", RECOVERY_TIMEOUT, look)
            .await?;
        let drawn = browser.run("return drawn", &[]).await?;
        ensure!(
            drawn.as_u64() == Some(0),
            "the page has drawn {drawn} bars although nothing has changed"
        );
        Ok(())
    }

    /// Checks how many elements the page has, and how many bars it has drawn since the last check.
    /// The time for which the page was unresponsive is only printed, because it depends on the
    /// machine.
    async fn check_load(&mut self, browser: &Browser, what: &'static str) -> anyhow::Result<()> {
        let script = "const seen = [document.querySelectorAll('*').length, drawn, longestTask]; \
                      drawn = longestTask = 0; return seen";
        let seen = browser.run(script, &[]).await?;
        let number = |at: usize| seen[at].as_u64().context("no number");
        let elements = number(0)?;
        let drawn = number(1)?;
        self.measured(what, Duration::from_millis(number(2)?));
        ensure!(
            elements <= ELEMENTS_MAX,
            "{what}: the page has {elements} elements"
        );
        ensure!(
            (1..=BARS_MAX).contains(&drawn),
            "{what}: the page has drawn {drawn} bars"
        );
        Ok(())
    }

    async fn look_and_click(&mut self, browser: &Browser, ids: &[String]) -> anyhow::Result<()> {
        let [drained, killed, ..] = ids else {
            anyhow::bail!("too few nodes");
        };
        let healthy = "have all copies";
        self.shows(browser, "#headline", healthy, "healthy").await?;

        browser.click("main", drained).await?;
        let panel = "#details h2";
        self.shows(browser, panel, drained, "node").await?;
        browser.click("aside", "Drain").await?;
        let drain = format!("Drain {drained}");
        let number = format!("[data-row='node {drained}'] .number");
        let before = browser.text(&number).await?;
        let cost = format!("{before} → 0");
        self.shows(browser, "dialog", &cost, "preview").await?;
        ensure!(
            browser.text(&number).await? == before,
            "the preview has moved data"
        );
        let command = format!("clusterkit drain {drained}");
        self.shows(browser, "dialog .terminal", &command, "preview")
            .await?;
        browser.click("dialog", &drain).await?;
        self.shows(browser, &number, "0", "drained").await?;
        let cancel = "Cancel the drain";
        self.shows(browser, "#details .buttons", cancel, "drained")
            .await?;
        browser.click("aside", cancel).await?;
        self.shows(browser, "dialog .go", cancel, "cancel").await?;
        browser.click("dialog", cancel).await?;
        self.shows(browser, &number, &before, "back").await?;

        self.refuses_a_stale_preview(browser, drained).await?;

        self.cluster.kill(killed)?;
        let down = format!("{killed} is down");
        self.shows(browser, "#headline", &down, "down").await?;
        self.shows(
            browser,
            "#events li",
            &format!("{killed} went down"),
            "down",
        )
        .await?;
        self.cluster.restart(killed)?;
        self.shows(browser, "#headline", healthy, "healthy-again")
            .await?;

        self.follows_the_keyboard(browser, killed).await?;

        let (_, light) = browser.look().await?;
        browser.emulate_phone().await?;
        self.shows(browser, "#headline", healthy, "telephone")
            .await?;
        let (width, dark) = browser.look().await?;
        ensure!(width <= 390, "the page is {width} px wide");
        ensure!(light != dark, "the page is as light as before: {dark}");
        self.changes_nothing_on_a_wall(browser).await?;
        self.knows_nothing_without_its_node(browser, healthy).await
    }

    async fn knows_nothing_without_its_node(
        &mut self,
        browser: &Browser,
        healthy: &str,
    ) -> anyhow::Result<()> {
        self.shows(browser, "#headline", healthy, "wall").await?;
        let unplug = "window.realFetch = window.fetch;
            window.paths = [];
            window.fetch = path => { paths.push(path); return Promise.reject(new TypeError()); }";
        browser.run(unplug, &[]).await?;
        self.shows(browser, "#headline", "unknown", "unknown")
            .await?;
        let title = browser.run("return document.title", &[]).await?.to_string();
        ensure!(title.contains("unknown"), "the title is {title}");
        let paths = browser
            .run("window.fetch = realFetch; return paths", &[])
            .await?
            .to_string();
        // A long poll would hold one of the six connections that all tabs share.
        ensure!(
            !paths.contains("/v1/watch"),
            "the page has asked for {paths}"
        );
        self.shows(browser, "#headline", healthy, "wall").await
    }

    /// Uses the keyboard to find the node `id`, close its details, and open the details of a
    /// partition.
    async fn follows_the_keyboard(&mut self, browser: &Browser, id: &str) -> anyhow::Result<()> {
        // These are WebDriver's key codes.
        let enter = '\u{e007}';
        let escape = '\u{e00c}';
        let right = '\u{e014}';
        browser.press(&format!("/{id}{enter}")).await?;
        self.shows(browser, "#details h2", id, "keyboard").await?;
        browser.press(&escape.to_string()).await?;
        let script = "document.querySelector('#sum').focus(); return \
                      document.querySelector('#details').hidden";
        let is_closed = browser.run(script, &[]).await?;
        ensure!(is_closed == true, "Esc does not close the details");
        browser.press(&format!("{right}{enter}")).await?;
        self.shows(browser, "#details h2", "Partition", "keyboard")
            .await
    }

    /// Checks that the page for wall screens, which only show the cluster, has no buttons that
    /// change anything.
    async fn changes_nothing_on_a_wall(&mut self, browser: &Browser) -> anyhow::Result<()> {
        let buttons = "const all = [...document.querySelectorAll('#rebalance, .switch button')];
            return `${all.filter(it => it.offsetParent).length} of ${all.length}`";
        let shown = browser.run(buttons, &[]).await?;
        ensure!(shown == "4 of 4", "the page shows {shown} buttons");
        browser.run("location.search = '?look'", &[]).await?;
        self.shows(browser, "#headline", "have all copies", "wall")
            .await?;
        let shown = browser.run(buttons, &[]).await?;
        ensure!(shown == "0 of 4", "the wall shows {shown} buttons");
        Ok(())
    }

    /// Opens the preview for balancing the primaries, and lets the cluster balance them by itself
    /// before the button is pressed.
    async fn refuses_a_stale_preview(&mut self, browser: &Browser, id: &str) -> anyhow::Result<()> {
        let heading = "dialog h2";
        self.healed("the cluster to be balanced").await?;
        self.cluster.pause_balance(true).await?;
        self.cluster.hand_over(id, true).await?;
        let gone = async |cluster: &Cluster| {
            for view in cluster.views().await?.values() {
                let primaries = view.primaries_of(id);
                ensure!(primaries == 0, "{id} has {primaries} primaries");
            }
            Ok(())
        };
        self.cluster
            .wait_until("the handover", RECOVERY_TIMEOUT, gone)
            .await?;
        self.cluster.hand_over(id, false).await?;
        for node in self.cluster.up() {
            // After this consistent read, the node has applied the end of the handover.
            self.cluster.data_through(&node, "barrier").await?;
        }
        browser.run(PREVIEW_PAUSED_BALANCE, &[]).await?;
        browser.click("section", "Preview a rebalance").await?;
        self.shows(browser, heading, "Rebalance the cluster", "rebalance")
            .await?;
        self.cluster.pause_balance(false).await?;
        self.healed("the cluster to balance itself").await?;
        browser.click("dialog", "Change the primaries").await?;
        let refused = "The cluster has changed nothing";
        self.shows(browser, heading, refused, "stale").await?;
        browser.click("dialog", "Show the new preview").await?;
        let balanced = "The cluster is balanced";
        self.shows(browser, heading, balanced, "balanced").await?;
        browser.click("dialog", "Close").await
    }

    /// Waits until the element that `selector` finds contains `text`, and takes the picture `name`.
    pub(super) async fn shows(
        &mut self,
        browser: &Browser,
        selector: &str,
        text: &str,
        name: &str,
    ) -> anyhow::Result<()> {
        self.note(&format!("waiting until the dashboard shows `{text}`"));
        let look = async |_: &Cluster| {
            let shown = browser.text(selector).await?;
            // A number must match exactly, because `10` contains `0`.
            let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
            let is_shown = shown == text || !is_number && shown.contains(text);
            ensure!(is_shown, "{selector} shows `{shown}`, not `{text}`");
            Ok(())
        };
        self.cluster
            .wait_until("the dashboard", RECOVERY_TIMEOUT, look)
            .await?;
        let file = format!("{PICTURES}/{name}.png");
        browser.picture(&workspace::root()?.join(file)).await
    }
}
