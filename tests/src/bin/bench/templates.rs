//! Part i of the benchmark. Measures a rotation, from the request to its answer, of a secret without templates,
//! of one with one template, and of one with 1,000.

use std::fs;
use std::time::Instant;

use keyhole_tests::Cluster;
use keyhole_tests::disk::block_on;
use keyhole_tests::operator::Operator;

use crate::figure::{Aim, Figure, median};

const ROUNDS: usize = 500;
const ROUNDS_WITH_MANY: usize = 15;
const MANY: usize = 1_000;

pub(crate) fn measure() -> Vec<Figure> {
    let cluster = Cluster::start();
    let value = br#"{"user": "shop", "password": "correct horse"}"#;
    cluster.create_secrets(["none", "one", "many"].map(str::to_owned), value);
    for (input, count) in [("one", 1), ("many", MANY)] {
        let file = cluster.test_env().dir().join(input);
        let text = format!(
            "URL=postgres://shop:{{{{ secret `{input}` | field `password` | url }}}}@db/shop\n"
        );
        fs::write(&file, text).expect("the folder is ours");
        let templates = (0..count).map(|number| format!("{input}.{number}={}", file.display()));
        cluster
            .ok(["secret", "apply", "--template"].map(str::to_owned).into_iter().chain(templates));
    }
    let [none, one, many] = block_on(async {
        let rotate = async |name| {
            let start = Instant::now();
            let operator = Operator::connect(cluster.socket()).await.expect("it serves");
            operator.rotate(name, value).await.expect("a version");
            start.elapsed().as_secs_f64() * 1e3
        };
        let mut times = [const { Vec::new() }; 3];
        for _ in 0..ROUNDS {
            times[0].push(rotate("none").await);
            times[1].push(rotate("one").await);
        }
        for _ in 0..ROUNDS_WITH_MANY {
            times[2].push(rotate("many").await);
        }
        times.map(|times| median(&times))
    });
    vec![
        Figure::new('i', "a rotation with one template, against one without", one / none, "times")
            .aim(Aim::AtMost(1.2))
            .with("without ms", none),
        Figure::new('i', "a rotation with 1,000 templates, median", many, "ms")
            .aim(Aim::AtMost(1000.0)),
    ]
}
