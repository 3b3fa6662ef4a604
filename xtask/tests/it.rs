//! Runs the `xtask` binary.

use std::process::Command;

#[test]
fn a_scenario_without_its_tool_is_skipped_by_name() {
    let scenarios = [
        ("alerts", "promtool"),
        ("dashboard", "chromedriver"),
        ("dashboard-large", "chromedriver"),
        ("containers", "docker"),
        ("systemd", "systemd-nspawn"),
        ("seeds-one-name", "`ip`"),
        ("rolling-upgrade", "git"),
    ];
    let no_tools = tempfile::tempdir().unwrap();
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.arg("cluster-test").env("PATH", no_tools.path());
    xtask.args(scenarios.map(|(name, _)| format!("--scenario={name}")));
    let output = xtask.env("NO_COLOR", "1").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    for (name, tool) in scenarios {
        let start = format!("  skipped {name} ");
        let is_named = |line: &str| line.starts_with(&start) && line.contains(tool);
        assert!(printed.lines().any(is_named), "{name}: {printed}");
    }
    assert!(
        printed.contains("0 passed, 0 failed, 7 skipped"),
        "{printed}"
    );
}
