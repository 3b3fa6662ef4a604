//! Draws the faults of a run of our own applications, which get more kinds of faults than a user's
//! application.

use clusterkit_sim::internal::{
    Cast, Plan, Setting, draw_bootstrap, draw_lasting, draw_policy, draw_profile, draw_slow_node,
};
use clusterkit_sim::{Fault, FaultKind, FaultSchedule};

use super::{accidents, builds, etcd, mistakes};

/// Returns the plan for a run of `cast`. If one of the faults needs another application, the plan
/// runs that application instead.
pub(super) fn plan(mut setting: Setting<'_>, cast: Cast) -> Plan {
    let root = setting.root;
    let faults = setting
        .faults
        .take()
        .unwrap_or_else(|| draw(&setting, &cast));
    let has_accidents = cast.has_accidents;
    let mistake = faults
        .faults()
        .iter()
        .find_map(|scheduled| match scheduled.fault {
            Fault::Mistake { number } if has_accidents => Some(number),
            _ => None,
        });
    let mut cast = if has_accidents && faults.has(FaultKind::MixedBuilds) {
        builds::cast(&mut root.split("builds"), cast.is_on_etcd)
    } else if let Some(number) = mistake {
        mistakes::cast(&mut root.split("mistake"), number, cast.is_on_etcd)
    } else {
        cast
    };
    cast.has_accidents = has_accidents;
    cast.has_tokens &= !etcd::needs_recovery(&faults);
    let mut plan = Plan {
        cast,
        faults,
        etcd: None,
    };
    if plan.cast.is_on_etcd {
        plan.etcd = Some(Box::new(etcd::Site::new(root.split("etcd"))));
    }
    plan
}

fn draw(setting: &Setting<'_>, cast: &Cast) -> FaultSchedule {
    let Setting { root, nodes, .. } = *setting;
    if cast.serves_records
        && cast.has_store
        && !cast.is_on_etcd
        && let Some(scene) = draw_bootstrap(&mut root.split("bootstraps"), nodes)
    {
        return scene;
    }
    let mut drawn = setting.draw_faults(cast);
    if cast.has_accidents {
        let accidents = accidents::draw_faults(
            &mut root.split("accidents"),
            nodes,
            cast.has_store,
            cast.is_on_etcd,
            drawn.clone(),
        );
        if !cast.unwanted.iter().any(|&kind| accidents.has(kind)) {
            drawn = accidents;
        }
    }
    if cast.is_on_etcd {
        drawn = etcd::draw_faults(&mut root.split("etcd faults"), nodes, cast.has_store, drawn);
    }
    if cast.serves_records && cast.has_store {
        drawn = draw_lasting(&mut root.split("lasting faults"), nodes, drawn);
    }
    // A recovery of etcd needs an outage that is longer than a lease.
    if cast.has_accidents && !etcd::needs_recovery(&drawn) {
        drawn = draw_profile(&mut root.split("lan profile"), drawn);
    }
    if cast.serves_records && !etcd::needs_recovery(&drawn) {
        drawn = draw_slow_node(&mut root.split("slow node"), nodes, drawn);
    }
    if cast.has_accidents {
        drawn = draw_policy(&mut root.split("policy"), drawn);
    }
    drawn
}
