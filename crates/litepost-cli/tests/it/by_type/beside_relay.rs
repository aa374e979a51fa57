//! Operations on a queue whose relay is delivering.

use serde_json::{Value, json};

use super::{JobQueue, assert_contains, on_both_stores};

on_both_stores!(a_pause_takes_effect_beside_a_long_call, a_long_replay_takes_the_lane_once);

/// Logs each call, and does not end that of the type `export` while the file `slow` exists.
const HANDLER: &str = r#"
read -r hello
echo '{"ready": {"protocol": 1}}'
while read -r call; do
  echo "$call" >> calls
  case $call in *export*) while [ -e slow ]; do sleep 0.05; done;; esac
  number=${call#*:}
  echo "{\"batch\": ${number%%,*}, \"outcomes\": [{\"ok\": true}]}"
done
"#;

fn a_pause_takes_effect_beside_a_long_call(queue: &JobQueue) {
    let project = &queue.project;
    project.write("handler.sh", HANDLER);
    project.write("calls", "");
    project.configure(&format!(
        "[app.shop]\ndatabase = '{}'\n[app.shop.sink.jobs]\ntype = 'handler'\nconcurrency = 2\ntimeout = '5m'\n\
         connection.command = ['sh', 'handler.sh']",
        queue.database
    ));
    let count_calls = |kind: &str| project.read("calls").matches(kind).count();
    let mut relay = project.relay();

    for (round, mut scope) in [json!({}), json!({ "key": "ann" }), json!({ "topic": "jobs" })].into_iter().enumerate() {
        project.write("slow", "");
        queue.enqueue_with_key(1, "export", "bob");
        relay.until("the export runs", |_| count_calls("export") > round);

        scope["destination"] = "shop.jobs".into();
        let mut impatient = scope.clone();
        impatient["wait_ms"] = 0.into();
        let (status, text) = relay.request("POST", "/api/destinations/pause", &impatient.to_string());
        assert_eq!((status, &serde_json::from_str::<Value>(&text).unwrap()["still_running"]), (200, &json!(true)));
        queue.enqueue_with_key(1, "remind", "ann");

        let retry = r#"{"destination": "shop.jobs", "wait_ms": 0}"#;
        assert_contains(&relay.request("POST", "/api/destinations/retry", retry).1, &["export", "force"]);

        std::fs::remove_file(project.path("slow")).unwrap();
        queue.until_status(&mut relay, &json!({ "delivered": 2 * round + 1, "pending": 1 }));
        assert_eq!(count_calls("remind"), round, "{scope}");

        assert_eq!(relay.request("POST", "/api/destinations/resume", &scope.to_string()).0, 200);
        queue.until_status(&mut relay, &json!({ "delivered": 2 * round + 2 }));
    }
    assert_eq!((count_calls("export"), count_calls("remind")), (3, 3));
}

fn a_long_replay_takes_the_lane_once(queue: &JobQueue) {
    const KEYS: u32 = 300;
    queue.configure("ordering = 'keyed'\non_dead = 'hold'");
    for kind in ["fatal", "ship"] {
        queue.insert(KEYS, "jobs", kind, "'key-' || n", "NULL");
    }
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "dead": KEYS, "pending": KEYS }));

    let replayed = queue.project.json(&["dead", "replay", "--in-order", "--destination", "shop.jobs"]);
    assert_eq!(replayed["replayed"].as_array().unwrap().len(), KEYS as usize);
    queue.until_status(&mut relay, &json!({ "dead": KEYS, "pending": KEYS }));
    assert_eq!(relay.log().matches("\"delivering\"").count(), 2, "{}", relay.log());
    assert!(queue.receiver.requests().iter().all(|request| request.contains("x-type: fatal")));
}
