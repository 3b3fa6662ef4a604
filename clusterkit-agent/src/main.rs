//! `clusterkit-agent`: a node for an application that is another process, in any language.
//!
//! The agent is a reverse proxy that passes each request to the instance of the application that
//! owns its key. This command runs three agents, each with its own Flask process, and takes the key
//! `ann` from the path `/carts/ann`:
//!
//! ```text
//! clusterkit dev -- clusterkit-agent --stateless --key segment:1 -- sh -c 'exec flask run --port $PORT'
//! ```
//!
//! The manual is in the repository, and its page "The agent" is the guide. The crate has no Cargo
//! features.
//!
//! # Source layout
//!
//! The agent uses `clusterkit`, whose proxy rules it shares, and for `--state`
//! `clusterkit-objects`. This file starts and stops the parts:
//!
//! | module | job |
//! | --- | --- |
//! | `proxy`, `key`, `sticky`, `agreement` | takes requests, and passes each to the application on the owner of its key |
//! | `server`, `workers` | accepts connections, and serves each on one thread |
//! | `partitions`, `hooks`, `alarms` | tells the application what it owns, what to copy and delete, and which alarm is due |
//! | `api`, `peers` | the application's requests to its agent, and through it to other instances; an operator's requests for objects |
//! | `application`, `health`, `child` | calls the application, and notices when it dies, hangs or restarts |

mod agreement;
mod alarms;
mod api;
mod application;
mod args;
mod child;
mod health;
mod hooks;
mod key;
mod partitions;
mod peers;
mod problem;
mod proxy;
mod server;
mod sticky;
mod store;
mod workers;

use std::io;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use clusterkit::cluster::StopCause;
use clusterkit::event::ChangeStage;
use clusterkit::internal::NodeHandle;
use clusterkit::log::LogOutput;
use clusterkit::options::{Settings, Volatile};
use clusterkit::status::Health;
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_base::clock;
use clusterkit_objects::{AlarmClock, Objects};
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tracing_subscriber::EnvFilter;

use agreement::Flags;
use application::Application;
use args::Args;
use child::Child;
use hooks::HttpHooks;
use partitions::Partitions;
use server::Server;

/// The default log filter. It disables the tower layer's per-request span, which has no fields and
/// would only cost time.
const LOG_FILTER: &str = "info,openraft=warn,clusterkit::service::tower=warn";

/// The bounds of the delay before the application is restarted. The delay doubles with each
/// restart, and is reset once the application has run for longer than the maximum delay.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The default time limit for a graceful shutdown. The node's work gets 60 % of it, which is longer
/// than the default `handover_deadline`.
const STOP_LIMIT: Duration = Duration::from_secs(20);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    child::run_watchdog_if_asked();
    let args = Args::parse();
    clusterkit::net::raise_open_file_limit();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(LOG_FILTER));
    let log = LogOutput::stderr();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(log.writer())
        .init();
    let runtime = workers::main_runtime(args.state).context("cannot start the threads");
    runtime
        .and_then(|runtime| runtime.block_on(run(args)))
        .unwrap_or_else(|error| {
            tracing::error!("{error:#}");
            child::exit_code_of(&error)
        })
}

async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let options = args.node.options()?.default_stop_limit(STOP_LIMIT);
    let settings = options.validate()?;
    args.required_hooks()?;
    let options = match &args.store {
        Some(directory) => options.store(store::Label::new(directory)?),
        None if args.state => options,
        None => options.store(Volatile),
    };
    let flags = Flags::of(&args);
    let directory = settings.directory();
    flags.check_directory(&*directory)?;
    let stop_signal = child::stop_signal()?;
    let mut agent = Agent::bind(args, settings).await?;
    let mut child = agent.spawn_application().await?;
    let node = tokio::select! {
        node = agent.start(options) => Some(node?),
        status = child::exit(&mut child) => {
            let status = status?;
            let upstream = agent.application.address();
            tracing::error!("the application has ended before it served at {upstream} ({status})");
            None
        }
        () = stop_signal => None,
    };
    let mut stopped = Ok(StopCause::Signal);
    if let Some(node) = node {
        let agreeing = async {
            flags.agree(&node).await?;
            flags.mark_directory(&*directory)?;
            agent.agreed.cancel();
            flags.show_differences(&node).await;
            anyhow::Ok(())
        };
        let alarms = agent.alarms.clone();
        let stop_limit = node.stop_limit();
        let finishing = async move {
            if let Some(alarms) = alarms {
                let _ = tokio::time::timeout(stop_limit, alarms.finish()).await;
            }
        };
        stopped = tokio::select! {
            stopped = node.run_until_signal_with(finishing) => stopped.context("the node has \
                failed"),
            Err(error) = agreeing => {
                agent.refused.cancel();
                agreement::leave_if_empty(&node).await;
                // An ephemeral node would otherwise wait for hooks that never run.
                node.set_health(Health::Down, "the flags of the agent differ from those of the \
                    cluster")?;
                node.shutdown().await;
                Err(error)
            }
            status = agent.supervise(&mut child) => {
                tracing::warn!("the application has ended ({}): stopping", status?);
                agent.application.set_exited();
                node.shutdown().await;
                Ok(StopCause::Signal)
            }
        };
    }
    if matches!(stopped, Ok(StopCause::SecondSignal)) {
        // Exit at once, as in a crash. Ending the tasks would let another node take over while the
        // application is still running.
        std::process::exit(1);
    }
    agent.proxy.drain().await;
    agent.tasks.shutdown().await;
    if let Some(objects) = &agent.objects {
        stopped = objects
            .shutdown()
            .await
            .context("the node has failed")
            .and(stopped);
    }
    let code = match child {
        Some(child) => child.stop().await?,
        None => ExitCode::SUCCESS,
    };
    stopped.and(Ok(code))
}

/// The parts that exist before the node does.
struct Agent {
    args: Args,
    settings: Settings,
    application: Arc<Application>,
    proxy: Server,
    /// The local API, and its token.
    api: Option<(Server, String)>,
    /// Cancelled once this agent's flags are known to match the cluster's. Until then, the node
    /// calls no hook and serves no object to its application.
    agreed: CancellationToken,
    /// Cancelled once this agent's flags are known to differ from the cluster's.
    refused: CancellationToken,
    /// The durable objects. They are set with `--state`, once the node has started.
    objects: Option<Objects>,
    alarms: Option<AlarmClock>,
    tasks: JoinSet<()>,
}

impl Agent {
    /// Opens the ports. They respond with 503 until the node has started.
    async fn bind(args: Args, settings: Settings) -> anyhow::Result<Self> {
        // A request takes two file descriptors, and the node needs some too.
        let files = settings.network().open_file_limit();
        let connections = files.map_or(1 << 14, |file_limit| file_limit / 4);
        let workers = workers::start(connections).context("cannot start the worker threads")?;
        let proxy = Server::bind("--listen", &args.listen, connections, workers).await?;
        let api = match args.local_api()? {
            Some((address, token)) => {
                let here = vec![Handle::current()];
                let server = Server::bind("--api", address, connections, here).await?;
                let address = server.address();
                let is_local = address.ip().is_loopback();
                anyhow::ensure!(is_local, "--api is `{address}`, must be a loopback address");
                Some((server, token))
            }
            None => None,
        };
        let upstream = args.upstream(proxy.address()).await?;
        Ok(Self {
            application: Arc::new(Application::new(
                upstream,
                args.health_check(),
                args.hook_token()?,
            )),
            args,
            settings,
            proxy,
            api,
            agreed: CancellationToken::new(),
            refused: CancellationToken::new(),
            objects: None,
            alarms: None,
            tasks: JoinSet::new(),
        })
    }

    async fn spawn_application(&self) -> anyhow::Result<Option<Child>> {
        let Some(((program, arguments), (api, token))) =
            self.args.command.split_first().zip(self.api.as_ref())
        else {
            return Ok(None);
        };
        let upstream = self.application.address();
        let mut command = tokio::process::Command::new(program);
        command
            .args(arguments)
            .env("PORT", upstream.rsplit(':').next().unwrap_or_default())
            .env(args::API_VARIABLE, api.address().to_string())
            .env(args::TOKEN_VARIABLE, token);
        if let Some(token) = &self.application.hook_token {
            command.env(args::HOOK_TOKEN_VARIABLE, token.to_str()?);
        }
        if self.args.state {
            command.env(args::STATE_VARIABLE, "true");
        }
        for name in args::node_credentials() {
            command.env_remove(name);
        }
        let directory = self.settings.directory();
        Ok(Some(Child::spawn(command, &*directory, upstream).await?))
    }

    /// Waits until the application exits. With `--state`, restarts the application instead whenever
    /// it exits or hangs, because this node has replicas to serve.
    async fn supervise(&self, child: &mut Option<Child>) -> io::Result<ExitStatus> {
        let mut backoff = RESTART_BACKOFF_MIN;
        loop {
            let started = clock::now().into_std();
            let may_kill = self.args.state && child.is_some();
            let status = tokio::select! {
                status = child::exit(child) => status?,
                () = self.application.hung.notified(), if may_kill => {
                    let silence = self.application.check.hung_after;
                    tracing::warn!("the application has not responded for {silence:?}: killing \
                        it. A longer --health-timeout gives it more time");
                    child.iter_mut().for_each(Child::kill);
                    child::exit(child).await?
                }
            };
            if !self.args.state {
                return Ok(status);
            }
            self.application.end_run();
            *child = None;
            if clock::now().into_std() - started > RESTART_BACKOFF_MAX {
                backoff = RESTART_BACKOFF_MIN;
            }
            tracing::warn!("the application has ended ({status}): restarting it in {backoff:?}");
            while child.is_none() {
                sleep(backoff).await;
                backoff = (backoff * 2).min(RESTART_BACKOFF_MAX);
                match self.spawn_application().await {
                    Ok(spawned) => *child = spawned,
                    Err(error) => tracing::error!("{error:#}; retrying in {backoff:?}"),
                }
            }
        }
    }

    /// Waits for the application, starts the node, and connects the two.
    async fn start(&mut self, options: Options) -> anyhow::Result<ClusterKit> {
        let args = &self.args;
        let application = &self.application;
        let run = application.wait_for_start(args.start_timeout).await?;
        application.adopt(run);

        // Hooks and messages can arrive before the start returns.
        let started = Arc::new(SetOnce::<Arc<Partitions>>::new());
        let hooked = Arc::clone(&started);
        let agreed = self.agreed.clone();
        let refused = self.refused.clone();
        let hooks = Hooks::new().on_partition_change(move |change| {
            let started = Arc::clone(&hooked);
            let agreed = agreed.clone();
            let refused = refused.clone();
            async move {
                tokio::select! {
                    () = agreed.cancelled() => started.wait().await.on_change(change).await,
                    // Nothing was copied, so there is nothing to delete. The hook must still
                    // return, because this node cannot leave before the cleanup is done.
                    () = refused.cancelled(), if change.stage == ChangeStage::Reverted => Ok(()),
                }
            }
        });
        let options = options
            .catch_signals()
            .delegates_ownership()
            .service("app", self.proxy.address().to_string())
            .answer(peers::PROTOCOL, peers::Receiver(Arc::clone(&started)));
        let node = if args.state {
            let objects = Box::pin(Objects::start(options)).await?;
            self.objects.insert(objects).cluster().clone()
        } else {
            ClusterKit::start(options.hooks(hooks))
                .await
                .map_err(agreement::explain_refusal)?
        };

        let hooks = HttpHooks::new(&node, args, self.settings.hooks_at_once())?;
        let partitions = Arc::new(Partitions::new(
            &node,
            application,
            hooks,
            self.objects.clone(),
        ));
        let _ = started.set(Arc::clone(&partitions));
        let is_sidecar = args.command.is_empty();
        let following = Arc::clone(&partitions).run(is_sidecar);
        let agreed = || self.agreed.clone().cancelled_owned();
        let handle = NodeHandle::new(node.clone());
        let mut spawn = |name, task| drop(self.tasks.spawn(handle.supervise(name, task)));
        spawn("partitions", agreed().then(|()| following).boxed());
        if let Some(objects) = self.objects.clone() {
            let (alarms, delivering) = alarms::start(objects, Arc::clone(&partitions), args);
            self.alarms = Some(alarms);
            spawn("alarms", agreed().then(|()| delivering).boxed());
        }
        let watching = health::watch(node.clone(), Arc::clone(application), args.storage());
        spawn("health", watching.boxed());
        self.proxy.serve(proxy::start(
            &partitions,
            args,
            self.proxy.address(),
            api::operator::router(Arc::clone(&partitions)),
        ));
        if let Some((api, token)) = self.api.clone() {
            let router = api::router(partitions, &token);
            let open = move || {
                api.serve(move |_| {
                    let router = router.clone();
                    Box::new(move |request| Box::pin(router.clone().oneshot(request)))
                })
            };
            if args.state {
                // The API opens only after the flags are accepted, so that an agent that the
                // cluster refuses never writes an object.
                self.tasks.spawn(agreed().map(move |()| open()));
            } else {
                open();
            }
        }
        let listen = self.proxy.address();
        let upstream = application.address();
        tracing::info!(%listen, %upstream, "the agent serves");
        Ok(node)
    }
}
