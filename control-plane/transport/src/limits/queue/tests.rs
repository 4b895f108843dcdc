//! Simulations in virtual time.
#![allow(clippy::unwrap_used)]

use super::*;

const MS: Duration = Duration::from_millis(1);
const CONFIG: Config =
    Config { budget: Duration::from_millis(5), excess_wait: Duration::from_secs(1), max_wait: Duration::from_secs(5) };

/// A client that keeps `concurrency` requests of one step each in flight.
#[derive(Clone)]
struct Load {
    class: Class,
    concurrency: usize,
    cost: Duration,
    sheddable: bool,
}

fn load(class: Class, concurrency: usize, cost: Duration) -> Load {
    Load { class, concurrency, cost, sheddable: true }
}

#[derive(Clone, Debug, Default)]
struct Served {
    time: Duration,
    longest_wait: Duration,
    shed: usize,
}

struct Step {
    load: usize,
    flow: FlowId,
    since: Instant,
}

fn client(class: Class, number: usize) -> Client {
    Client { class, name: number.to_string() }
}

/// Runs for 20 s. With `reversed`, the runtime polls each round's steps in the worst order.
fn simulate(loads: &[Load], reversed: bool) -> Vec<Served> {
    let (mut queue, mut now) = (Queue::new(CONFIG), Instant::now());
    let end = now + Duration::from_secs(20);
    let mut served = vec![Served::default(); loads.len()];
    let send = |queue: &mut Queue<Step>, load: usize, since: Instant| {
        let flow = queue.join(&client(loads[load].class, load));
        queue.push(flow, since, loads[load].sheddable, Step { load, flow, since }).unwrap();
    };
    for (index, load) in loads.iter().enumerate() {
        (0..load.concurrency).for_each(|_| send(&mut queue, index, now));
    }
    while now < end {
        let mut round = queue.next_round(now);
        if reversed {
            round.reverse();
        }
        for (step, verdict) in round {
            let Step { load, flow, since } = step;
            if verdict == Verdict::Shed {
                served[load].shed += 1;
            } else if queue.try_start(flow, Some(verdict)) {
                served[load].longest_wait = served[load].longest_wait.max(now - since);
                served[load].time += loads[load].cost;
                now += loads[load].cost;
                queue.finish(flow, loads[load].cost);
            } else {
                queue.push(flow, since, loads[load].sheddable, step).unwrap();
                continue;
            }
            queue.leave(flow, now);
            send(&mut queue, load, now);
        }
    }
    served
}

#[track_caller]
fn assert_shares(served: &[Served], weights: &[u32]) {
    let total: f64 = served.iter().map(|one| one.time.as_secs_f64()).sum();
    for (one, weight) in served.iter().zip(weights) {
        let expected = total * f64::from(*weight) / f64::from(weights.iter().sum::<u32>());
        assert!((one.time.as_secs_f64() / expected - 1.0).abs() < 0.1, "{served:?}");
    }
}

#[test]
fn clients_get_equal_time_whatever_their_concurrency_and_cost() {
    let loads = [load(Class::Users, 1000, MS), load(Class::Users, 32, MS / 2), load(Class::Users, 1, 50 * MS)];
    assert_shares(&simulate(&loads, false), &[1, 1, 1]);
}

#[test]
fn busy_classes_share_by_weight() {
    let loads = Class::ALL.map(|class| load(class, 50, 2 * MS));
    assert_shares(&simulate(&loads, false), &Class::ALL.map(Class::weight));
}

#[test]
fn a_flood_delays_others_by_a_few_steps_and_only_it_is_shed() {
    let step = 40 * MS;
    for (flooding, reversed) in Class::ALL.into_iter().flat_map(|class| [(class, false), (class, true)]) {
        let mut loads = vec![load(flooding, 1000, step)];
        loads.extend(Class::ALL.map(|class| load(class, 1, MS)));
        let served = simulate(&loads, reversed);
        assert!(served[0].shed > 0 && served[0].time > Duration::ZERO, "{flooding:?}: {served:?}");
        for other in &served[1..] {
            assert!(other.shed == 0 && other.longest_wait <= 8 * step, "{flooding:?}, {reversed}: {served:?}");
        }
    }
}

#[test]
fn many_users_do_not_starve_a_node() {
    let mut loads = vec![load(Class::Users, 4, 20 * MS); 500];
    loads.push(load(Class::Nodes, 1, MS));
    let served = simulate(&loads, false);
    assert!(served[500].shed == 0 && served[500].longest_wait <= 40 * MS, "{:?}", served[500]);
    assert!(served[..500].iter().all(|user| user.time > Duration::ZERO));
}

#[test]
fn only_excess_that_can_be_retried_is_shed() {
    let shed = |load: Load| simulate(&[load], false)[0].shed;
    assert_eq!(shed(load(Class::Users, GUARANTEED_LENGTH, 25 * MS)), 0, "few requests, waiting 3 s");
    assert_eq!(shed(load(Class::Users, 900, MS)), 0, "many requests, waiting under 1 s");
    assert!(shed(load(Class::Users, 200, 10 * MS)) > 0, "many requests, waiting 2 s");
    assert_eq!(shed(load(Class::Nodes, 200, 10 * MS)), 0, "the same from a node");
    assert!(shed(load(Class::Nodes, 20, 500 * MS)) > 0, "waiting 10 s");
    assert_eq!(shed(Load { sheddable: false, ..load(Class::Users, 1000, 50 * MS) }), 0);
}

#[test]
fn steps_wait_only_after_the_budget_or_behind_others() {
    let (mut queue, now) = (Queue::new(CONFIG), Instant::now());
    let flow = queue.join(&client(Class::Users, 0));
    for _ in 0..5 {
        assert!(queue.try_start(flow, None));
        queue.charge(flow, MS);
    }
    assert!(!queue.try_start(flow, None) && !queue.try_start(flow, Some(Verdict::RunWithinBudget)));
    assert!(queue.next_round(now).is_empty());
    let position = queue.push(flow, now, true, ()).unwrap();
    assert!(!queue.try_start(flow, None));
    queue.remove(flow, position).unwrap();
    assert!(queue.try_start(flow, None));
}

#[test]
fn memory_is_bounded() {
    let (mut queue, start) = (Queue::new(CONFIG), Instant::now());
    for number in 0..5000 {
        let flow = queue.join(&client(Class::Unauthenticated, number));
        queue.leave(flow, start + 10 * MS * number as u32);
    }
    assert_eq!((queue.ids.len(), queue.flows.len(), queue.lingering.len()), (100, 100, 100));
    let flow = queue.join(&client(Class::Users, 0));
    assert_eq!((0..2 * MAX_CALLS).filter_map(|_| queue.push(flow, start, true, ())).count(), MAX_CALLS);
    assert!(queue.push(flow, start, false, ()).is_some());
}

#[test]
fn work_outside_the_queue_does_not_starve_it() {
    let (mut queue, mut now) = (Queue::new(CONFIG), Instant::now());
    let flow = queue.join(&client(Class::Nodes, 0));
    let mut steps_after = |outside: Duration| {
        now += outside;
        (0..200).for_each(|_| assert!(queue.push(flow, now, false, ()).is_some()));
        let mut steps = 0;
        for ((), verdict) in queue.next_round(now) {
            if queue.try_start(flow, Some(verdict)) {
                queue.finish(flow, MS);
                now += MS;
                steps += 1;
            }
        }
        steps
    };
    assert_eq!([0, 60, 0, 1000].map(|millis| steps_after(millis * MS)), [5, 60, 5, 80]);
}
