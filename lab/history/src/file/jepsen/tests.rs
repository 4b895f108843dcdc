#![allow(clippy::unwrap_used)]

use super::*;
use crate::{
    file::{self, Claims},
    guarantee::{Consistency, Delivery, Isolation, MessageOrder},
    history::History,
    outcome::Status::{self, Failed, NotRun, Passed},
    result::{DataResult, ReadResult},
};

/// Operations between semicolons, one after the other: `TYPE F VALUE`, or `TYPE F VALUE -> RESULT`.
fn edn(operations: &str) -> String {
    let mut text = String::new();
    for operation in operations.split("; ") {
        let [kind, function, values] = operation.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{operation}") };
        let (invoked, completed) = values.split_once(" -> ").unwrap_or((values, values));
        text += &format!("{{:type :invoke, :f :{function}, :value {invoked}, :process 0}}\n");
        text += &format!("{{:type :{kind}, :f :{function}, :value {completed}, :process 0}}\n");
    }
    text
}

fn judge(text: &str, claims: &Claims) -> DataResult {
    file::read(text.as_bytes(), claims).unwrap().judge("h")
}

fn exported(history: &History, syntax: Syntax) -> String {
    let mut text = Vec::new();
    write(history, syntax, &mut text).unwrap();
    String::from_utf8(text).unwrap()
}

const WRITE_SKEW: &str = "ok txn [[:r :x nil] [:append :y 1]]; ok txn [[:r :y nil] [:append :x -2]]";

const VERDICTS: [(&str, Status, &str); 35] = [
    ("ok write 1 :key :x; ok write 2 :key :y; ok read nil :key :x -> 1", Passed, "linearizable"),
    ("ok write 1 :key :x; ok write 2 :key :y; ok read nil :key :x -> 2 :key :x", Failed, "no client had written"),
    ("ok write [1 2] :key 0; ok write [3 4] :key 0; ok read nil :key 0 -> [1 2]", Failed, "[1 2]"),
    ("ok write [0 2] :key 0; ok read [1 nil] :key 1; ok cas [0 [2 3]] :key 0", Passed, "linearizable"),
    ("ok write 1 :table :a :latency 1; ok read nil :table :a -> 1 :latency 2", Passed, "linearizable"),
    ("ok enqueue 1; ok enqueue 2; ok dequeue nil -> 1; fail dequeue nil -> :timeout", NotRun, "not drained"),
    ("fail write 1; ok read nil", NotRun, "no write was acknowledged or read"),
    ("info write 1; ok read nil -> 1", Passed, "linearizable"),
    ("fail txn [[:append 1 1]]; ok txn [[:r 1 nil]]", NotRun, "no write was acknowledged or read"),
    ("ok add 1; ok read nil -> #{1}; ok add 2; ok add 3; fail read nil", NotRun, "most writes"),
    ("ok add 1; ok read nil -> #{1}; ok add 2; fail read nil", NotRun, "the final read failed"),
    ("ok add 1; ok read nil -> #{1}; fail read nil", Passed, "0 lost"),
    ("ok dequeue nil -> 1; ok enqueue 1", Failed, "invented"),
    ("ok enqueue 1; ok enqueue 2; ok enqueue 3; info drain nil; ok drain nil -> []", NotRun, "did not complete"),
    ("ok write 1; ok cas [1 2]; fail cas [1 3]; ok read nil -> 2", Passed, "linearizable"),
    ("ok write 1; ok write 2; ok write 1; ok read nil -> 2", Failed, "process 0 read 2 at index 7"),
    ("ok write 1; ok read nil", Failed, "read no value"),
    ("ok write 1; info write 2; ok write 1; ok read nil -> 2; ok write 1", Passed, "linearizable"),
    ("info write 2; ok read nil -> 2; ok write 1; ok write 1; ok read nil -> 2", Failed, "at index 9"),
    ("ok write 1; ok read nil -> \"1\"", Failed, "no client had written"),
    ("ok write [:a 1]; ok write [:b 2]; ok cas [:a [1 3]]; ok read [:b nil] -> [:b 2]", Passed, "linearizable"),
    ("ok write 1; fail read nil", NotRun, "no read or compare-and-set succeeded"),
    ("ok add 1; info add 2; ok add 3; ok remove 3; ok read nil -> #{1 2}", Passed, "0 lost"),
    ("ok add 1; ok add 2; ok read nil -> #{2}", Failed, "1 acknowledged write is lost"),
    ("fail add 1; ok add 2; ok read nil -> [1 2]", Failed, "1 failed write took effect"),
    ("ok add 1", NotRun, "no read succeeded"),
    ("ok enqueue 1; ok enqueue 2; ok dequeue nil -> 2; ok drain nil -> [1]", Passed, "2 delivered"),
    ("ok enqueue 1; ok enqueue 2; ok drain nil -> [2]", Failed, "1 acknowledged write is lost"),
    ("ok enqueue 1; ok enqueue 2; ok dequeue nil -> 2; fail dequeue nil", Failed, "1 acknowledged write is lost"),
    ("ok enqueue 1; ok enqueue 2; ok dequeue nil -> 2", NotRun, "the queue was not drained"),
    ("ok enqueue 1; ok enqueue 2; ok enqueue 3; info drain nil", NotRun, "not delivered"),
    ("ok enqueue 1; ok drain nil -> [1 9]", Failed, "invented"),
    (WRITE_SKEW, Failed, "T1 precedes T3, because T1 read key :x without T3's -2"),
    ("ok txn [[:append 1 1]]; ok txn [[:r 1 nil]] -> [[:r 1 (1)]]", Passed, "no isolation anomaly"),
    ("fail txn [[:append 1 1]]; ok txn [[:r 1 nil]] -> [[:r 1 [1]]]", Failed, "G1a"),
];

#[test]
fn each_model_has_its_verdict_also_after_an_export() {
    for (operations, status, text) in VERDICTS {
        let history = file::read(edn(operations).as_bytes(), &Claims::default()).unwrap();
        let result = history.judge("h");
        let outcome = format!("{:?}", result.outcome);
        assert!(result.outcome.status == status && outcome.contains(text), "{operations}: {outcome}");
        for syntax in [Syntax::Edn, Syntax::Json] {
            let again = judge(&exported(&history, syntax), &Claims::default());
            assert_eq!(
                (again.outcome.status, &again.anomalies),
                (status, &result.anomalies),
                "{operations} in {syntax:?}"
            );
        }
    }
}

#[test]
fn a_delete_after_the_last_read_does_not_excuse_a_loss() {
    let result = judge(&edn("ok add 1; ok add 2; ok read nil -> #{2}; ok remove 1"), &Claims::default());
    assert_eq!((result.outcome.status, result.lost), (Failed, 1));
}

#[test]
fn staleness_needs_times() {
    let claims = Claims { max_staleness: Some(2.0), ..Claims::default() };
    let error = file::read(edn("ok add 1; ok read nil -> #{1}").as_bytes(), &claims).unwrap_err();
    assert_eq!(error.to_string(), "--max-staleness does not apply to a history without :time");
}

#[test]
fn a_set_with_keys_is_exported_as_one() {
    let mut history = file::read(edn("ok add 1; ok read nil -> #{1}").as_bytes(), &Claims::default()).unwrap();
    history.operations[0].key = "7".to_owned();
    assert_eq!(judge(&exported(&history, Syntax::Edn), &Claims::default()).outcome.status, Passed);
}

#[test]
fn claims_change_the_verdict() {
    let none = Claims::default;
    let stale = "ok add 1; ok read nil -> #{}; ok read nil -> #{1}";
    let swapped = "ok enqueue 1; ok enqueue 2; ok dequeue nil -> 2; ok dequeue nil -> 1";
    let drained = |messages: &str| format!("ok enqueue 1; ok enqueue 2; ok drain nil -> {messages}");
    let unseen = "ok txn [[:append 1 1]]; ok txn [[:r 1 nil]]";
    for (operations, claims, before, after) in [
        (WRITE_SKEW, Claims { isolation: Some(Isolation::SnapshotIsolation), ..none() }, Failed, Passed),
        (unseen, Claims { isolation: Some(Isolation::StrongSessionSerializable), ..none() }, Passed, Failed),
        (stale, Claims { max_staleness: Some(0.0), ..none() }, Passed, Failed),
        (drained("[2 1]").as_str(), Claims { order: Some(MessageOrder::Total), ..none() }, Passed, Failed),
        (drained("[1 2]").as_str(), Claims { order: Some(MessageOrder::Total), ..none() }, Passed, Passed),
        (swapped, Claims { order: Some(MessageOrder::Total), ..none() }, Passed, Failed),
        (
            "ok enqueue 1; ok drain nil -> [1 1]",
            Claims { delivery: Some(Delivery::ExactlyOnce), ..none() },
            Passed,
            Failed,
        ),
        ("ok cas [0 1]", Claims { initial: Some("0".to_owned()), ..none() }, Failed, Passed),
    ] {
        let verdict = |claims: &Claims| judge(&edn(operations), claims).outcome.status;
        assert_eq!((verdict(&none()), verdict(&claims)), (before, after), "{operations}");
    }
    assert_eq!(judge(&edn(stale), &none()).reads[0].result, ReadResult::Tolerated);
    let error = file::read(edn(stale).as_bytes(), &Claims { order: Some(MessageOrder::Total), ..none() }).unwrap_err();
    assert_eq!(error.to_string(), "--order does not apply to a Jepsen history of the set model");
}

#[test]
fn what_clojure_prints_is_understood() {
    let text = r#"; a comment
        (#jepsen.history.Op{:index 7, :time 1500000000, :type :invoke, :process 3, :f :write, :value {:b 2, :a "x\ny"}}
         {:type :info, :process :nemesis, :f :start-partition, :value [:isolated {"n1" #{"n2"}}], :time 1600000000}
         #_ {:type :discarded}
         {:type :ok, :process 3N, :f :write, :value {:a "x
y" :b 2}, :at #inst "2020-01-01", :error [\] ##NaN 1/2 1.5e3 #"\d" #object[Foo 0x1f "é"]]}
         {:type :info, :process :nemesis, :f :stop-partition, :time 2000000000})"#;
    let history = file::read(text.as_bytes(), &Claims::default()).unwrap();
    assert_eq!((history.operations[0].value.as_str(), history.operations[0].start), (r#"{:a "x\ny" :b 2}"#, 1.5));
    assert_eq!((history.faults[0].start, history.faults[0].end), (1.6, 2.0));
}

#[test]
fn a_malformed_history_is_an_error_with_its_line() {
    const WRITE: &str = "{:type :invoke, :f :write, :value 1, :process 0}\n";
    const JSON: &str = r#"{"type":"invoke","f":"write","value":1,"process":0}"#;
    let after_write = |text: &str| format!("{WRITE}{text}");
    for (text, expected) in [
        (after_write("{:type :ok, :value [1"), "line 2: [ is not closed"),
        (after_write("{:type :ok, :f :write\n{:type :ok}\n{:type :ok}"), "line 2: { is not closed"),
        (after_write("\n{:type}"), "line 3: the map has a key without a value"),
        (after_write("{:type :done}"), "line 2: expected a :type of :invoke, :ok, :fail or :info, found :done"),
        (after_write("{:type :ok, :type :fail}"), "line 2: the operation has :type twice"),
        (after_write("]"), "line 2: unexpected ]"),
        (after_write("INFO jepsen"), "line 2: expected an operation such as"),
        (after_write(WRITE), "line 2: process 0 invokes an operation before"),
        (after_write("{:type :ok, :f :write, :process 1}"), "line 2: process 1 completes an operation that it did not"),
        (after_write("{:type :ok, :f :write, :value 2, :process 0}"), "line 2: the completion does not match"),
        (after_write("{:type :invoke, :f :add, :process 1}"), "line 2: expected a register's :f"),
        (after_write(&"[".repeat(100_000)), "line 2: more than 128 levels of nesting"),
        (after_write(&"#_".repeat(100_000)), "line 2: more than 128 levels of nesting"),
        (format!("[{WRITE}"), "line 1: the file ends before its first [ is closed"),
        (format!("[{WRITE}] {WRITE}"), "line 2: unexpected text after the end"),
        (format!("[{JSON}\n{JSON}]"), "line 2: expected a comma"),
        (format!("{JSON}\n{{\n\"type\" 1}}"), "line 3: expected `:`"),
        (edn("ok write [1 2]; ok read [1 nil] -> [2 3]"), "line 4: the completion does not match"),
        (edn("ok add 1; ok add 1"), "line 3: 1 is written a second time"),
        (edn("ok txn [[:append 1 1]]; ok txn [[:append 1 1]]"), "line 3: a value is appended"),
        (edn("ok txn [[:w 1 1]]"), "line 1: expected [:append KEY VALUE] or [:r KEY LIST], found [:w 1 1]"),
        (edn("ok add [0 1]; ok read [0 nil] -> [0 #{1}]"), "line 4: a history may have only one set"),
        (edn("ok read nil; ok acquire nil"), "line 3: expected the :f of a register"),
        (String::new(), "the history has no operation"),
    ] {
        let error = file::read(text.as_bytes(), &Claims::default()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{expected}: {error}");
    }
}

#[test]
fn a_saved_history_is_read_unless_it_is_inconsistent() {
    let history = file::read(edn("ok add 1; ok add 2; ok read nil -> #{2}").as_bytes(), &Claims::default()).unwrap();
    let saved = serde_json::to_string(&history).unwrap();
    assert_eq!(judge(&saved, &Claims::default()).lost, 1);
    let edited = saved.replace(r#""missing":[[0,0]]"#, r#""missing":[[0,2]]"#);
    let error = file::read(edited.as_bytes(), &Claims::default()).unwrap_err();
    assert!(error.to_string().contains("an operation that does not exist"), "{error}");
}

#[test]
fn a_session_guarantee_is_refused_where_it_could_not_be_checked() {
    let claims = Claims { consistency: Some(Consistency::ReadYourWrites), ..Claims::default() };
    let stale = edn("ok write 1; ok write 2; ok read nil -> 1");
    assert_eq!(judge(&stale, &claims).outcome.status, Failed);
    let saved = serde_json::to_string(&file::read(stale.as_bytes(), &Claims::default()).unwrap()).unwrap();
    for (text, expected) in [
        (saved, "no sessions"),
        (edn("ok write 1; ok write 1"), "values repeat"),
        (edn("ok cas [1 2]"), "compare-and-set"),
    ] {
        let error = file::read(text.as_bytes(), &claims).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn what_could_be_misread_is_refused() {
    for (operations, expected) in [
        ("ok write 1 :row 1; ok write 2 :row 2", "line 3: the field :row"),
        ("ok write 1 :ttl 5; ok read nil", "line 3: the field :ttl"),
        ("ok write 1; ok read nil -> nil :result 1", "line 4: the field :result"),
        ("ok write 1 :key 1; ok read nil -> 1", "line 3: some operations have a :key"),
        ("ok write 1 :key 1 -> 1 :key 2", "line 2: the completion does not match"),
        ("ok add 1 :key 1; ok add 2 :key 2", "line 3: only registers"),
        ("ok enqueue [0 1]; ok dequeue [0 nil] -> [0 1]", "line 3: only registers"),
        ("ok write [1 2]; ok write [3 4]; ok read nil -> [1 2]", "line 5: the read names no key"),
        ("info write [nil 3]; ok read [nil nil] -> [1 3]", "line 1: [nil 3] contains nil"),
        ("info write [7 [nil 3]]; ok read [7 nil] -> [7 [1 3]]", "line 1: [7 [nil 3]] contains nil"),
        ("ok write 3; ok read nil -> {:version 1 :value 3}", "line 4: {:value 3 :version 1} was read"),
        ("ok enqueue 1; ok dequeue nil -> :empty", "line 4: :empty was read"),
        ("ok add 1; ok add 2; ok read nil -> #{1 ...}", "line 6: ... was read"),
        ("ok write 1 :time 50 -> 1 :time 60; ok read nil :time 10 -> nil :time 20", "line 3: the entries are not"),
    ] {
        let error = file::read(edn(operations).as_bytes(), &Claims::default()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{operations}: {error}");
    }
    let claims = Claims { ignored_fields: vec!["row".to_owned()], ..Claims::default() };
    assert_eq!(judge(&edn("ok write 1 :row 1; ok read nil :row 2 -> 1"), &claims).outcome.status, Passed);
}

#[test]
fn log_lines_are_read_as_entries() {
    let noise = "INFO  jepsen.core - Worker 0 starting\n\tat clojure.lang.AFn.run\n";
    for (head, prefix) in [(noise, "INFO  jepsen.util - "), (noise, "12:00\tINFO\t[worker] jepsen.util: "), ("", "")] {
        for (read, status) in [("1\t:ok\t:read\t9", Passed), ("1   :ok  :read   7", Failed)] {
            let lines = [
                "0\t:invoke\t:write\t9",
                ":nemesis\t:info\t:start\tCut off {:n1",
                "0\t:info\t:write\t9\ttimed out (1",
                "1\t:invoke\t:read\tnil",
                read,
            ];
            let text = head.to_owned() + &lines.map(|line| format!("{prefix}{line}\r\n")).concat();
            assert_eq!(judge(&text, &Claims::default()).outcome.status, status, "{text}");
        }
    }
    let error = file::read(b"0 :invoke :write 1\n0 :ok :write\n", &Claims::default()).unwrap_err();
    assert!(error.to_string().starts_with("line 2: expected a value"), "{error}");
}
