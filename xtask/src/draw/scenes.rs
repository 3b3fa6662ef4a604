//! The content of the pictures: small clusters before and after an event, and the flow network
//! behind one plan.
//!
//! Each scene is a plan of `MinimalMove`. The caption has the computed number of moves, the proven
//! minimum and the loads.

use anyhow::ensure;
use clusterkit_core::id::NodeId;
use clusterkit_core::placement::{
    Availability, MinimalMove, Placement, PlacementInput, PlacementNode, PlacementStrategy, Rows,
    shares, verify,
};

use super::svg::{FAINT, GONE, INK, NEW, NONE, PRIMARY, REPLICA, Svg};

/// Number of partitions in every scene, small enough to see each one.
const PARTITIONS: u32 = 24;
const CELL: u32 = 22;
const LEFT: u32 = 190;
const HEAD: u32 = 64;

/// A node of a scene: its name, its zone and whether it takes data.
type Spec = (&'static str, &'static str, Availability);

/// An event: the nodes before and after it, and the replication factor.
struct Scene {
    file: &'static str,
    title: &'static str,
    before: &'static [Spec],
    after: &'static [Spec],
    factor: u32,
}

const A: Spec = ("node-1", "", Availability::Eligible);
const B: Spec = ("node-2", "", Availability::Eligible);
const C: Spec = ("node-3", "", Availability::Eligible);
const D: Spec = ("node-4", "", Availability::Eligible);
const D_DRAINING: Spec = ("node-4", "", Availability::Draining);
const D_GONE: Spec = ("node-4", "", Availability::Excluded);

const SCENES: [Scene; 4] = [
    Scene {
        file: "placement-join.svg",
        title: "A fourth node joins three, two replicas of each partition",
        before: &[A, B, C],
        after: &[A, B, C, D],
        factor: 2,
    },
    Scene {
        file: "placement-leave.svg",
        title: "One of four nodes is gone, two replicas of each partition",
        before: &[A, B, C, D],
        after: &[A, B, C, D_GONE],
        factor: 2,
    },
    Scene {
        file: "placement-drain.svg",
        title: "One of four nodes is drained, two replicas of each partition",
        before: &[A, B, C, D],
        after: &[A, B, C, D_DRAINING],
        factor: 2,
    },
    Scene {
        file: "placement-zones.svg",
        title: "Five nodes without zones are put into three, three replicas of each partition",
        before: &[A, B, C, D, ("node-5", "", Availability::Eligible)],
        after: &[
            ("node-1", "east", Availability::Eligible),
            ("node-2", "east", Availability::Eligible),
            ("node-3", "west", Availability::Eligible),
            ("node-4", "west", Availability::Eligible),
            ("node-5", "north", Availability::Eligible),
        ],
        factor: 3,
    },
];

/// Draws every picture. Returns the file names and contents.
pub(super) fn all() -> anyhow::Result<Vec<(&'static str, String)>> {
    let mut pictures = Vec::new();
    for scene in &SCENES {
        let (input, placement) = play(scene)?;
        pictures.push((scene.file, table(scene, &input, &placement)?));
    }
    let (input, placement) = play(&SCENES[0])?;
    pictures.push(("placement-flow.svg", flow(&input, &placement)?));
    Ok(pictures)
}

fn nodes(specs: &[Spec]) -> anyhow::Result<Vec<PlacementNode>> {
    let known = |&(id, zone, availability): &Spec| -> anyhow::Result<PlacementNode> {
        let node = PlacementNode::new(NodeId::new(id)?).with_zone(zone);
        Ok(node
            .with_availability(availability)
            .with_may_be_primary(availability != Availability::Excluded))
    };
    specs.iter().map(known).collect()
}

/// Places the partitions on the nodes before the event, and then, starting from that placement, on
/// the nodes after the event. Checks both plans.
fn play(scene: &Scene) -> anyhow::Result<(PlacementInput, Placement)> {
    let strategy = MinimalMove::new();
    let first = PlacementInput::new(PARTITIONS, scene.factor, nodes(scene.before)?);
    let start = strategy.place(&first)?;
    verify(&first, &start)?;
    let input = PlacementInput::new(PARTITIONS, scene.factor, nodes(scene.after)?);
    let input = input.with_current(start.rows);
    let placement = strategy.place(&input)?;
    verify(&input, &placement)?;
    Ok((input, placement))
}

/// Draws one line per node and one cell per partition.
fn table(scene: &Scene, input: &PlacementInput, placement: &Placement) -> anyhow::Result<String> {
    let bounds = shares(input)?;
    let verdict = verify(input, placement)?;
    let lines = u32::try_from(input.nodes.len())?;
    let width = LEFT + PARTITIONS * CELL + 190;
    let height = HEAD + (lines + 1) * (CELL + 8) + 40;
    let mut svg = Svg::new(width, height, scene.title);
    svg.text(12, 22, INK, scene.title);
    let caption = format!(
        "moved {}, minimum {} (proven by the certificate); {} primaries change",
        placement.moves, verdict.moves, placement.primary_changes
    );
    svg.text(12, 42, FAINT, &caption);
    let mut y = HEAD;
    for (at, node) in (0u16..).zip(&input.nodes) {
        let name = match (&*node.zone, node.availability) {
            ("", Availability::Eligible) => node.id.to_string(),
            ("", Availability::Draining) => format!("{} (draining)", node.id),
            ("", _) => format!("{} (gone)", node.id),
            (zone, _) => format!("{} ({zone})", node.id),
        };
        svg.text(12, y + 16, INK, &name);
        for partition in 0..PARTITIONS {
            let x = LEFT + partition * CELL;
            cell(
                &mut svg,
                input,
                &placement.rows,
                partition as usize,
                at,
                x,
                y,
            );
        }
        let share = bounds.nodes[usize::from(at)];
        let range = share.map_or_else(
            || "takes no data".to_owned(),
            |share| {
                if share.floor == share.ceil {
                    format!("share {}", share.floor)
                } else {
                    format!("share {} to {}", share.floor, share.ceil)
                }
            },
        );
        let before = load(&input.current, at);
        let after = load(&placement.rows, at);
        let text = format!("{before} -> {after}, {range}");
        svg.text(LEFT + PARTITIONS * CELL + 10, y + 16, FAINT, &text);
        y += CELL + 8;
    }
    legend(&mut svg, y + 10);
    Ok(svg.finish())
}

/// Draws the role of a node in a partition, and whether the copy is new or removed.
fn cell(
    svg: &mut Svg,
    input: &PlacementInput,
    rows: &Rows,
    partition: usize,
    node: u16,
    x: u32,
    y: u32,
) {
    let was = input.current.contains(partition, node);
    let is = rows.contains(partition, node);
    let leads = rows.primary(partition) == Some(node);
    let fill = match (is, leads) {
        (true, true) => PRIMARY,
        (true, false) => REPLICA,
        (false, _) => NONE,
    };
    svg.rect(x, y, CELL - 2, CELL - 2, fill);
    match (was, is) {
        (false, true) => svg.frame(x + 1, y + 1, CELL - 4, CELL - 4, NEW),
        (true, false) => svg.frame(x + 1, y + 1, CELL - 4, CELL - 4, GONE),
        _ => {}
    }
}

fn legend(svg: &mut Svg, y: u32) {
    let mut x = LEFT;
    for (fill, frame, text) in [
        (PRIMARY, None, "primary"),
        (REPLICA, None, "replica"),
        (REPLICA, Some(NEW), "copied"),
        (NONE, Some(GONE), "removed"),
    ] {
        svg.rect(x, y, CELL - 2, CELL - 2, fill);
        if let Some(frame) = frame {
            svg.frame(x + 1, y + 1, CELL - 4, CELL - 4, frame);
        }
        svg.text(x + CELL + 4, y + 15, FAINT, text);
        x += 120;
    }
}

fn load(rows: &Rows, node: u16) -> usize {
    (0..rows.len())
        .filter(|&row| rows.contains(row, node))
        .count()
}

/// Draws the flow network of the join, with some partitions, all nodes, prices and bounds.
fn flow(input: &PlacementInput, placement: &Placement) -> anyhow::Result<String> {
    let bounds = shares(input)?;
    ensure!(
        placement.certificate.is_some(),
        "a checked plan has a certificate"
    );
    let prices = placement
        .certificate
        .iter()
        .flat_map(|certificate| &certificate.replica_prices);
    let prices: Vec<i32> = prices.copied().collect();
    let shown: Vec<usize> = (0..placement.rows.len())
        .filter(|&row| {
            placement
                .rows
                .members(row)
                .any(|node| !input.current.contains(row, node))
        })
        .take(3)
        .chain(
            (0..placement.rows.len())
                .filter(|&row| {
                    placement
                        .rows
                        .members(row)
                        .all(|node| input.current.contains(row, node))
                })
                .take(3),
        )
        .collect();
    let title = "The join as a flow: six of the 24 partitions";
    let mut svg = Svg::new(760, 400, title);
    svg.text(12, 22, INK, title);
    svg.text(
        12,
        42,
        FAINT,
        "each line is one replica: blue costs 0 (existing copy), green costs 1 (new copy), grey \
         is removed",
    );
    let row_y = |at: usize| 80 + u32::try_from(at).unwrap_or(0) * 52;
    let node_y = |node: u16| 95 + u32::from(node) * 78;
    for (at, &row) in shown.iter().enumerate() {
        for node in placement.rows.members(row) {
            let (stroke, width) = if input.current.contains(row, node) {
                (PRIMARY, 2)
            } else {
                (NEW, 3)
            };
            svg.arrow((170, row_y(at)), (420, node_y(node)), stroke, width);
        }
        for node in input.current.members(row) {
            if !placement.rows.contains(row, node) {
                svg.arrow((170, row_y(at)), (420, node_y(node)), "#c0c7ce", 2);
            }
        }
        svg.text(24, row_y(at) + 4, INK, &format!("partition {row}: 2 out"));
    }
    for (at, node) in (0u16..).zip(&input.nodes) {
        let Some(share) = bounds.nodes[usize::from(at)] else {
            continue;
        };
        let price = prices.get(usize::from(at)).copied().unwrap_or(0);
        let was = load(&input.current, at);
        let is = load(&placement.rows, at);
        let id = &node.id;
        let floor = share.floor;
        let ceil = share.ceil;
        svg.text(
            430,
            node_y(at),
            INK,
            &format!("{id}: [{floor}, {ceil}] in, price {price}"),
        );
        svg.text(
            430,
            node_y(at) + 18,
            FAINT,
            &format!("replicas: {was} before, {is} after"),
        );
    }
    Ok(svg.finish())
}
