//! Runs random schemas and statements, with crashes, snapshots and migrations, and compares the
//! store with one plain database. `SEEDS=from..to` chooses the runs.

use std::fs;

use clusterkit_replica::Epoch;
use fastrand::Rng;
use tempfile::TempDir;

use super::*;
use crate::answer;

#[path = "../../tests/it/rows.rs"]
mod rows;
use rows::{Run, dump, rows};

const P: PartitionId = PartitionId(0);
const TABLES: usize = 3;

/// A schema with placeholder migrations. The store gets the migrations of its seed instead.
struct Random;

impl Schema for Random {
    const MIGRATIONS: &[&str] = &[""; 3];
    type Op = Run;

    fn apply(sql: &Connection, write: Write<Run>) -> rusqlite::Result<TypedAnswer> {
        answer(write.op, |run| rows(sql, &run.sql))
    }
}

fn pick(rng: &mut Rng, choices: &[&str]) -> String {
    choices[rng.usize(..choices.len())].into()
}

fn first_migration(rng: &mut Rng) -> String {
    let mut text =
        String::from("CREATE TABLE audit (what); CREATE VIRTUAL TABLE words USING fts5(body);");
    for table in 0..TABLES {
        let (id, options) = [
            ("id UNIQUE", ""),
            ("id INTEGER PRIMARY KEY", ""),
            ("id INTEGER PRIMARY KEY AUTOINCREMENT", ""),
            ("id TEXT COLLATE NOCASE PRIMARY KEY DESC", "WITHOUT ROWID"),
        ][rng.usize(..4)];
        let a = pick(
            rng,
            &[
                "",
                "REAL",
                "TEXT UNIQUE",
                "CHECK (a IS NOT 3)",
                "NOT NULL ON CONFLICT ROLLBACK",
            ],
        );
        let parent = pick(
            rng,
            &[
                "",
                "DEFERRABLE INITIALLY DEFERRED",
                "ON DELETE CASCADE",
                "ON UPDATE SET NULL",
            ],
        );
        let generated = pick(rng, &["AS (a || id)", "AS (date(a)) STORED", "DEFAULT 7"]);
        text += &format!(
            "CREATE TABLE t{table} ({id}, a {a}, j, parent REFERENCES t0 (id) {parent}, g \
             {generated}) {options};"
        );
        let extras = [
            "CREATE INDEX T_json ON T (json_extract(j, '$.k') DESC)",
            "CREATE INDEX T_day ON T (date(a, '+1 day'), id) WHERE j IS NOT NULL",
            "CREATE TRIGGER T_veto BEFORE UPDATE ON T WHEN NEW.a = 2 BEGIN SELECT RAISE(ROLLBACK, \
             'no twos'); END",
            "CREATE TRIGGER T_first AFTER INSERT ON T BEGIN INSERT INTO audit VALUES (NEW.id); END",
            "CREATE TRIGGER T_second AFTER INSERT ON T BEGIN INSERT INTO audit VALUES (NEW.a); END",
            "CREATE TRIGGER T_words AFTER INSERT ON T BEGIN INSERT INTO words VALUES (NEW.a || ' \
             word'); END",
            "CREATE VIEW T_view AS SELECT id, a FROM T",
        ];
        for extra in extras.iter().filter(|_| rng.bool()) {
            text += &extra
                .replace("T_", &format!("t{table}_"))
                .replace(" T ", &format!(" t{table} "));
            text = text.replace("FROM T", &format!("FROM t{table}")) + ";";
        }
    }
    text
}

fn later_migration(rng: &mut Rng, number: usize) -> String {
    let choices = [
        "ALTER TABLE t# ADD COLUMN c@ DEFAULT 'new'",
        "CREATE UNIQUE INDEX u@ ON t# (j)",
        "UPDATE t# SET parent = 5",
        "CREATE TABLE copy@ AS SELECT id, a FROM t#; DELETE FROM copy@ WHERE rowid % 2",
        "ALTER TABLE words RENAME TO old; ALTER TABLE old RENAME TO words",
        "CREATE TEMP TABLE kept AS SELECT * FROM audit; DELETE FROM audit; INSERT INTO audit \
         SELECT * FROM kept",
    ];
    let table = rng.usize(..TABLES).to_string();
    pick(rng, &choices)
        .replace('#', &table)
        .replace('@', &number.to_string())
}

fn statement(rng: &mut Rng) -> String {
    let values = [
        "1",
        "2",
        "3",
        "-0.0",
        "1e300",
        "NULL",
        "'2024-02-28'",
        "'A'",
        "x'00ff'",
        "CAST(x'ff' AS TEXT)",
        "zeroblob(9000)",
    ];
    let choices = [
        "INSERT INTO t# (id, a, j, parent) VALUES ($i, $a, $j, $p) RETURNING id",
        "INSERT INTO t# (a, j) VALUES ($a, $j); SELECT changes()",
        "INSERT OR FAIL INTO t# (id, a) VALUES ($i, 10 + $i), (20 + $i, $a)",
        "REPLACE INTO t# (id, a, j) VALUES ($i, $a, $j)",
        "UPDATE t# SET a = $a, parent = $p WHERE id = $i",
        "UPDATE t# SET id = $i, j = $j WHERE a = $a",
        "DELETE FROM t# WHERE id >= $i",
        "DELETE FROM words WHERE rowid = $i",
        "SELECT id FROM t# WHERE a > $a",
        "SELECT rowid, rank FROM words('word') ORDER BY rowid",
    ];
    let fills = [
        ("#", rng.usize(..TABLES).to_string()),
        ("$i", rng.u8(1..9).to_string()),
        ("$a", pick(rng, &values)),
        (
            "$j",
            pick(rng, &["'{\"k\":1}'", "'{\"k\":\"x\"}'", "NULL", "'Ada'"]),
        ),
        ("$p", pick(rng, &["NULL", "NULL", "1", "5"])),
    ];
    let fill = |text: String, (mark, value): (&str, String)| text.replace(mark, &value);
    fills.into_iter().fold(pick(rng, &choices), fill)
}

/// The reference model: a plain database, which the store must behave like.
struct Plain {
    sql: Connection,
    applied: usize,
}

impl Plain {
    fn run(&self, statements: &str) -> Result<Vec<String>, String> {
        let transaction = self.sql.unchecked_transaction().unwrap();
        let found =
            rows(&self.sql, statements).and_then(|found| transaction.commit().map(|()| found));
        found.map_err(|error| describe(&error))
    }

    fn migrate(&mut self, migrations: &[String]) {
        self.sql.execute_batch("PRAGMA foreign_keys = OFF").unwrap();
        for migration in &migrations[self.applied..] {
            // The overflow fails the transaction.
            let check =
                "SELECT abs(-9223372036854775807 - 1 + 0 * fkid) FROM pragma_foreign_key_check";
            if self
                .run(&format!(
                    "{migration}; DROP TABLE IF EXISTS temp.kept; {check}"
                ))
                .is_err()
            {
                break;
            }
            self.applied += 1;
        }
        self.sql.execute_batch("PRAGMA foreign_keys = ON").unwrap();
    }
}

/// An upgrade to `version`, or a command at that version with the answer that it must get.
struct Entry {
    version: u32,
    command: Option<(Run, Result<Vec<String>, String>)>,
}

struct Replica {
    store: Sqlite<Random>,
    directory: TempDir,
}

impl Replica {
    fn open(directory: TempDir, migrations: &[String]) -> Self {
        let options = Options::new("node-1", "127.0.0.1:0").data_dir(directory.path());
        let texts = Vec::from_iter(migrations.iter().map(String::as_str));
        let files = Arc::new(prepare(&options, "default", &texts, Random::configure).unwrap());
        let store = Sqlite {
            files,
            failure: OnceLock::new(),
            schema: PhantomData,
        };
        Self { store, directory }
    }

    fn position(seq: usize) -> Position {
        Position {
            epoch: Epoch(1),
            seq: seq as u64,
        }
    }

    /// Applies the entries that this replica lacks. Their timestamps are so far apart that a failed
    /// migration is retried at each entry.
    fn catch_up(&self, log: &[Entry]) {
        self.store.sync(P).unwrap();
        let kept = self
            .store
            .kept(P)
            .map_or(0, |kept| kept.seq.try_into().unwrap());
        for (seq, Entry { version, command }) in (1..).zip(log).skip(kept) {
            let position = Self::position(seq);
            let time = UnixMillis(100_000 * seq as u64);
            let Some((run, expected)) = command else {
                self.store
                    .migrate(P, Write::new(position, time, *version))
                    .unwrap();
                continue;
            };
            let mut write = Write::new(position, time, run.clone());
            write.version = *version;
            let answer = self
                .store
                .apply_batch(P, vec![write])
                .unwrap()
                .pop()
                .unwrap()
                .unwrap();
            let found = answer
                .of::<Run>()
                .ok_or_else(|| answer.rejection().unwrap().to_string());
            assert_eq!(&found, expected, "{}", run.sql);
        }
    }

    /// Returns a copy of the files as a kill would leave them now.
    fn image(&self) -> TempDir {
        let image = tempfile::tempdir().unwrap();
        fs::create_dir(image.path().join("sqlite")).unwrap();
        for name in ["sqlite/0.db", "sqlite/0.db-wal"] {
            let copied = fs::copy(self.directory.path().join(name), image.path().join(name));
            assert!(copied.is_ok() || name.ends_with("wal"));
        }
        image
    }

    fn canonical(&self) -> Vec<Bytes> {
        let mut snapshot = self.store.canonical_snapshot(P).unwrap();
        Vec::from_iter(std::iter::from_fn(|| snapshot.next_page(1 << 20).unwrap()))
    }
}

/// Returns how many commands were accepted and rejected, and how many met a failed migration.
fn run_seed(seed: u64) -> [usize; 3] {
    let mut rng = Rng::with_seed(seed);
    let migrations = [
        first_migration(&mut rng),
        later_migration(&mut rng, 2),
        later_migration(&mut rng, 3),
    ];
    let open = |directory| Replica::open(directory, &migrations);
    let mut plain = Plain {
        sql: Connection::open_in_memory().unwrap(),
        applied: 0,
    };
    let steady = open(tempfile::tempdir().unwrap());
    let mut troubled = open(tempfile::tempdir().unwrap());
    let mut log = Vec::new();
    let mut version = 0;
    let mut image = None;
    let mut counts = [0; 3];
    for step in 0..90 {
        version += u32::from(step % 30 == 0);
        plain.migrate(&migrations[..version as usize]);
        let command = if step % 30 != 0 {
            let statements = Vec::from_iter((0..rng.u8(1..3)).map(|_| statement(&mut rng)));
            let run = Run::new("", &statements.join("; "));
            let expected = plain.run(&run.sql);
            counts[usize::from(expected.is_err())] += 1;
            counts[2] += usize::from(plain.applied < version as usize);
            Some((run, expected))
        } else {
            None
        };
        log.push(Entry { version, command });
        steady.catch_up(&log);
        troubled.catch_up(&log);
        match rng.u8(..20) {
            0 | 1 => image = Some(troubled.image()),
            2 | 3 => troubled = image.take().map_or(troubled, open),
            4 => {
                let mut snapshot = troubled.store.snapshot(P);
                let page_bytes = rng.usize(1..5_000);
                troubled.store.clear(P).unwrap();
                while let Some(page) = snapshot.next_page(page_bytes).unwrap() {
                    troubled.store.restore(P, page).unwrap();
                }
                troubled
                    .store
                    .keep_snapshot(P, Replica::position(log.len()))
                    .unwrap();
            }
            _ => {}
        }
    }
    troubled.catch_up(&log);
    let found = troubled
        .store
        .view(P, |shard| shard.query(UnixMillis(0), dump));
    assert_eq!(found.unwrap(), dump(&plain.sql).unwrap());
    assert!(
        troubled.canonical() == steady.canonical(),
        "the replicas differ"
    );
    counts
}

#[test]
fn random_schemas_and_statements_give_what_a_plain_database_gives() {
    let seeds = std::env::var("SEEDS").unwrap_or_else(|_| String::from("0..12"));
    let (from, to) = seeds.split_once("..").unwrap();
    let mut totals = [0; 3];
    for seed in from.parse().unwrap()..to.parse::<u64>().unwrap() {
        println!("seed {seed}");
        let counts = run_seed(seed);
        totals = std::array::from_fn(|kind| totals[kind] + counts[kind]);
    }
    assert!(totals.iter().all(|total| *total > 0), "{totals:?}");
}
