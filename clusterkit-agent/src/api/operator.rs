//! The routes that `clusterkit objects` and `clusterkit pause alarms` call on the cluster port. The
//! node has already checked the caller's role.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::routing::{get, post, put};
use clusterkit::internal::{ALARMS_PAUSED_KEY, OPERATOR_PATH};
use clusterkit_objects::model::AlarmRepair;

use super::state::{self, missing, object_id, objects};
use crate::partitions::{Agent, Partitions};
use crate::problem::Problem;

pub(crate) fn router(partitions: Arc<Partitions>) -> Router {
    let path = |rest: &str| [OPERATOR_PATH, rest].concat();
    let retry = |agent: Agent, head: Parts| repair(agent, head, AlarmRepair::Retry);
    let cancel = |agent: Agent, head: Parts| repair(agent, head, AlarmRepair::Cancel);
    Router::new()
        .route(&path("objects"), get(state::list))
        .route(
            &path("objects/{*object}"),
            get(state::get).put(state::put).delete(state::delete),
        )
        .route(&path("alarms/{*object}"), post(retry).delete(cancel))
        .route(&path("pause"), put(pause).delete(resume))
        .with_state(partitions)
}

async fn repair(
    State(agent): Agent,
    head: Parts,
    repair: AlarmRepair,
) -> Result<StatusCode, Problem> {
    let has_alarm = objects(&agent)?
        .repair_alarm(object_id(&head)?, repair)
        .await?;
    if has_alarm {
        Ok(StatusCode::NO_CONTENT)
    } else {
        Err(missing("the object does not exist, or has no alarm"))
    }
}

async fn pause(State(agent): Agent, reason: Bytes) -> Result<StatusCode, Problem> {
    // Fails unless this agent has objects.
    objects(&agent)?;
    agent.node.set_data(ALARMS_PAUSED_KEY, &*reason).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn resume(State(agent): Agent) -> Result<StatusCode, Problem> {
    agent.node.delete_data(ALARMS_PAUSED_KEY).await?;
    Ok(StatusCode::NO_CONTENT)
}
