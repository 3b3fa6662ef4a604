//! The variables and flags of the program `kv`, tested on its processes.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use serde_json::{Value, json};

use crate::LIMIT;
use crate::child_process::ChildProcess;

/// A process of `kv`. Dropping it kills the process.
struct Process {
    child: ChildProcess,
    /// What it has logged until it started or exited.
    log: String,
}

impl Process {
    /// Runs `kv` in `dir`, which is also its home directory, until it has started or exited.
    fn run(dir: &Path, variables: &[(&str, &str)], flags: &[&str]) -> Self {
        let mut kv = Command::new(env!("CARGO_BIN_EXE_kv"));
        kv.args(flags)
            .current_dir(dir)
            .env_clear()
            .env("HOME", dir)
            .envs([
                ("NO_COLOR", "1"),
                ("NODE_ID", "a"),
                ("HTTP_ADDR", "127.0.0.1:0"),
                ("KV_PORT", "0"),
            ])
            .envs(variables.iter().copied())
            .stderr(Stdio::piped());
        let mut child = ChildProcess::spawn(&mut kv);
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        let mut log = String::new();
        while !log.contains(" started http=")
            && let Ok(line) = lines.recv_timeout(LIMIT)
        {
            log += &(line + "\n");
        }
        Self { child, log }
    }

    /// Returns the address of the port `http` or `kv`.
    fn address(&self, port: &str) -> &str {
        let found = self.log.rsplit_once(&format!(" {port}=\""));
        let (_, rest) = found.unwrap_or_else(|| panic!("not started: {}", self.log));
        rest.split('"').next().unwrap()
    }

    async fn send(&self, port: &str, request: HttpRequest) -> HttpResponse {
        let client = HttpClient::default();
        let response = client.send(self.address(port), request.timeout(LIMIT));
        response.await.unwrap()
    }

    async fn get(&self, path: &str) -> Value {
        let response = self.send("http", HttpRequest::get(path)).await;
        response.json(path).unwrap()
    }
}

#[tokio::test]
async fn the_variables_and_flags_of_the_first_release_take_effect() {
    let dir = tempfile::tempdir().unwrap();
    let variables = [
        ("HASH", "md5"),
        ("CLUSTER_NAME", "shop"),
        ("WEIGHT", "3"),
        ("REPAIR_DELAY_MS", "7000"),
        ("LEGACY_ADDRESSES", "true"),
        ("STORE", "redb"),
        ("VALUE_MAX_BYTES", "4"),
        ("PARTITIONS", "4"),
        ("CLUSTERKIT_PARTITIONS", "8"),
        ("REPLICATION_FACTOR", "1"),
    ];
    let flags = "--replication-factor 2 --bootstrap true --no-leave --connections-max 64";
    let kv = Process::run(
        dir.path(),
        &variables,
        &flags.split(' ').collect::<Vec<_>>(),
    );
    let config = kv.get("/v1/config").await;
    let expected = json!({"cluster_name": "shop", "partition_count": 8, "replication_factor": 2,
        "repair_delay_ms": 7000});
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&config[field], value, "{field}");
    }
    assert_eq!(kv.get("/v1/nodes/a").await["node"]["weight"], 3);
    let cluster = kv.get("/cluster").await;
    assert_eq!(cluster["hash_config"]["algorithm"], "md5");
    let service = cluster["cluster"]["nodes"][0]["services"]["kv"].as_str();
    assert!(service.unwrap().starts_with(':'), "{cluster}");
    assert!(dir.path().join("clusterkit-data/replica.log").exists());
    for (value, status) in [("four", 200), ("five!", 413)] {
        let write = HttpRequest::post("/kv/set?key=k").body(value);
        assert_eq!(kv.send("kv", write).await.status(), status);
    }
    for name in [
        "PROFILE",
        "JOIN_TIMEOUT_MS",
        "LEAVE_TIMEOUT_MS",
        "CONNECTIONS_MAX",
        "NO_LEAVE",
    ] {
        let refused = Process::run(dir.path(), &[(name, "nonsense")], &[]);
        assert!(refused.log.contains("nonsense"), "{name}: {}", refused.log);
    }
}

#[tokio::test]
async fn a_stopping_node_leaves_only_with_no_leave_false() {
    let dir = tempfile::tempdir().unwrap();
    let first = Process::run(dir.path(), &[("PARTITIONS", "4")], &[]);
    let seed = first.address("http");
    let flags = [
        "--node-id",
        "b",
        "--data-dir",
        "b",
        "--join-addr",
        seed,
        "--join-addr",
        seed,
    ];
    for (no_leave, members) in [("true", 2), ("false", 1)] {
        let mut second = Process::run(dir.path(), &[("NO_LEAVE", no_leave)], &flags);
        let write = HttpRequest::post("/kv/set?key=k").body("v");
        let writing = async { while second.send("kv", write.clone()).await.status() != 200 {} };
        tokio::time::timeout(LIMIT, writing).await.unwrap();
        let settling = async { while first.get("/v1/settled").await["settled"] != true {} };
        tokio::time::timeout(LIMIT, settling).await.unwrap();
        assert!(second.child.terminate().success());
        let count = async || {
            first.get("/v1/nodes").await["nodes"]
                .as_array()
                .unwrap()
                .len()
        };
        let counting = async { while count().await != members {} };
        tokio::time::timeout(LIMIT, counting).await.unwrap();
    }
}

#[tokio::test]
async fn variables_are_read_as_an_env_file_gives_them() {
    let dir = tempfile::tempdir().unwrap();
    let variables = [
        ("HTTP_ADDR", "http://LOCALHOST:0/\r"),
        ("KV_PORT", "tcp://10.0.0.1:80"),
        ("PORT", " 0\r"),
        ("KV_ADDR", ""),
        ("KV_ADVERTISE_ADDR", "\r"),
        ("STORE", "'Memory'"),
        ("NO_LEAVE", "on\r"),
        ("VALUE_MAX_BYTES", "\"16\""),
        ("PARTITIONS", "4\r"),
        ("DATA_DIR", "~/x\r"),
        ("CLUSTERKIT_SECURED", "true"),
    ];
    let kv = Process::run(dir.path(), &variables, &[]);
    assert_eq!(kv.get("/v1/config").await["partition_count"], 4);
    assert!(kv.address("kv").starts_with("localhost:"), "{}", kv.log);
    assert!(dir.path().join("x/clusterkit.redb").exists());
    assert!(!dir.path().join("x/replica.log").exists());
    for warning in [
        "Kubernetes",
        "CLUSTERKIT_SECURED: did you mean CLUSTERKIT_SECURE?",
    ] {
        assert!(kv.log.contains(warning), "{}", kv.log);
    }
    let kv = Process::run(dir.path(), &[("PORT", ""), ("STORE", "")], &[]);
    assert_eq!(
        kv.send("kv", HttpRequest::get("/health")).await.status(),
        200
    );
}

#[tokio::test]
async fn a_data_directory_with_an_untrimmed_name_is_reported_and_opens_when_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let run = |name| Process::run(dir.path(), &[("DATA_DIR", name), ("PARTITIONS", "4")], &[]);
    let cluster = run("d ").get("/v1/topology").await["cluster"].clone();
    assert!(!cluster.is_null());
    let mut old = "d";
    std::fs::create_dir(dir.path().join("~")).unwrap();
    for typed in ["d ", "\"d\"", "~/d", "\r"] {
        std::fs::rename(dir.path().join(old), dir.path().join(typed)).unwrap();
        let kv = run(typed);
        assert!(kv.log.contains("rename the directory"), "{}", kv.log);
        assert!(!dir.path().join("d").exists(), "{typed:?}");
        old = typed;
    }
    std::fs::rename(dir.path().join(old), dir.path().join("d")).unwrap();
    assert_eq!(run("d").get("/v1/topology").await["cluster"], cluster);
}

#[tokio::test]
async fn a_secured_node_that_restarts_without_its_options_opens_no_plain_port() {
    let dir = tempfile::tempdir().unwrap();
    let port = ReservedPort::any();
    let variables = [("KV_PORT", &*port.port().to_string()), ("PARTITIONS", "4")];
    let secured = Process::run(dir.path(), &variables, &["--secure"]);
    assert_eq!(secured.address("kv"), secured.address("http"));
    drop(secured);
    // The keys in the storage decide whether the cluster is secured, not the files beside the
    // storage.
    for name in ["ca.pem", "operator", "join-token"] {
        let _ = std::fs::remove_file(dir.path().join("clusterkit-data").join(name));
    }

    let restarted = Process::run(dir.path(), &variables, &[]);
    let read = restarted
        .send("kv", HttpRequest::get("/kv/get?key=k"))
        .await;
    assert_eq!(read.status(), 403);
    assert!(std::net::TcpStream::connect(port.address()).is_err());
}
