//! Draws a cycle of transactions: boxes from top to bottom, and an arrow from the last back to the first.

use super::{
    data::{Cycle, CycleStep},
    escape,
};

const WIDTH: usize = 860;
const BOX_LEFT: usize = 40;
const BOX_WIDTH: usize = 500;
const ARROW_X: usize = BOX_LEFT + 30;
const ARROW_HEIGHT: usize = 40;
const LINE_HEIGHT: usize = 16;

pub(super) fn render(cycle: &Cycle) -> String {
    let (mut shapes, mut top) = (String::new(), 1);
    for (index, step) in cycle.steps.iter().enumerate() {
        let height = LINE_HEIGHT * (step.steps.len() + 1) + 12;
        shapes += &transaction(step, top, height);
        let bottom = top + height;
        top = bottom + ARROW_HEIGHT;
        let route = if index + 1 < cycle.steps.len() {
            format!("V{top} m-5 -8 l5 8 l5 -8")
        } else {
            format!("V{top} H10 V20 H{BOX_LEFT} m-8 -5 l8 5 l-8 5")
        };
        let (x, y, explanation) = (ARROW_X + 12, bottom + ARROW_HEIGHT / 2 + 4, escape(&step.explanation));
        shapes += &format!(r#"<path d="M{ARROW_X} {bottom} {route}"/>"#);
        shapes += &format!(r#"<text x="{x}" y="{y}"><tspan>{}</tspan> {explanation}</text>"#, step.dependency);
    }
    if let omitted @ 1.. = cycle.length - cycle.steps.len() {
        top += LINE_HEIGHT;
        shapes += &format!(r#"<text x="10" y="{top}">through {omitted} more transactions</text>"#);
    }
    let (name, height) = (&cycle.anomaly_type, top + 6);
    format!(
        r#"<div class="table"><svg class="cycle" role="img" aria-label="{name}" width="{WIDTH}" height="{height}">{shapes}</svg></div>"#
    )
}

fn transaction(step: &CycleStep, top: usize, height: usize) -> String {
    let mut shapes = format!(r#"<rect x="{BOX_LEFT}" y="{top}" width="{BOX_WIDTH}" height="{height}" rx="4"/>"#);
    let title = format!("<tspan>T{}</tspan> on {} at {:.3} s", step.transaction, escape(&step.node), step.at);
    let lines = [title].into_iter().chain(step.steps.iter().map(|line| escape(line)));
    for (number, line) in (1..).zip(lines) {
        shapes += &format!(r#"<text x="{}" y="{}">{line}</text>"#, BOX_LEFT + 10, top + 2 + number * LINE_HEIGHT);
    }
    shapes
}
