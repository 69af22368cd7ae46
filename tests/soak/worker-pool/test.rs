//! The test of `service.rs`, which is the crate `app`.

use std::time::Duration;

use app::Pool;
use matrixkv_sim::testing::Test;

const JOBS: u64 = 100;

#[test]
fn each_job_is_booked_once() {
    Test::new().seeds(0..200).run(|sim| async move {
        // After a crash the machine submits all jobs again.
        let machine = sim.machine("pool", |sim| async move {
            let pool = Pool::start(sim.nodes(), 3);
            for job in 0..JOBS {
                pool.submit(job).await;
                tokio::time::sleep(Duration::from_millis(150)).await;
            }
            pool.finish().await;
        });
        machine.join().await;
        sim.healed().await;
        let booked = sim.client().with_retries(Duration::from_secs(30)).get("booked").await.unwrap().unwrap();
        assert_eq!(booked.value, JOBS.to_string(), "a job was booked twice or never");
    });
}
