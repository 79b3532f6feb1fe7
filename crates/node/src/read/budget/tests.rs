use super::*;
use futures::poll;
use netsy_api::writer::Writer;
use std::pin::pin;
use std::task::Poll;

const MIB: usize = 1 << 20;
const SIZES: BudgetSizes = BudgetSizes { pool: 64 * MIB, reserve: 64 * MIB, backlog: 64 * MIB, overflow: 200 * MIB };
const REFUSED: NodeError = NodeError::Unavailable(Unavailable::TooManyRequests);

fn budget(wait_ms: u64) -> ResponseBudget {
    ResponseBudget { wait_max: Duration::from_millis(wait_ms), ..ResponseBudget::new(SIZES) }
}

fn used(budget: &ResponseBudget) -> usize {
    SIZES.pool - budget.shared.free()
}

/// Grows a reservation in steps, as a list does.
async fn list(budget: &ResponseBudget, mib: usize) -> Result<Reservation, NodeError> {
    let mut reservation = Reservation::default();
    for step in 1..=mib {
        budget.resize_in(Pool::Shared, &mut reservation, step * MIB).await?;
        tokio::task::yield_now().await;
    }
    Ok(reservation)
}

async fn exhaust(budget: &ResponseBudget) -> [Reservation; 3] {
    [list(budget, 32).await.unwrap(), list(budget, 32).await.unwrap(), list(budget, 1).await.unwrap()]
}

#[tokio::test]
async fn reservations_are_counted_and_released() {
    let budget = budget(50);
    let mut reservation = Reservation::default();
    for (bytes, expected) in [(3 * MIB, 3 * MIB), (MIB, MIB), (EXEMPT_BYTES_MAX, 0), (2 * MIB, 2 * MIB)] {
        budget.resize_in(Pool::Shared, &mut reservation, bytes).await.unwrap();
        assert_eq!((reservation.bytes(), used(&budget)), (bytes, expected));
    }
    drop(reservation);
    assert_eq!(used(&budget), 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_memory_and_is_refused_on_timeout() {
    let budget = budget(50);
    let all = exhaust(&budget).await;
    assert_eq!(list(&budget, 1).await.unwrap_err(), REFUSED);
    let mut contended = pin!(budget.contended());
    assert!(poll!(&mut contended).is_pending());
    let mut waiting = pin!(list(&budget, 1));
    assert!(poll!(&mut waiting).is_pending());
    assert!(poll!(&mut contended).is_ready());
    drop(all);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_are_served_in_turn_however_long_the_queue_is() {
    let budget = ResponseBudget::new(SIZES);
    let serve = async |turn: u64| {
        let started = Instant::now();
        let mut reservation = Reservation::default();
        budget.resize(&mut reservation, 100 * MIB).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), turn);
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    futures::future::join_all((0..30).map(serve)).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_passes_the_queue_of_another_client_or_connection() {
    let flow = |user: &str, connection| Flow::of_connection(&Writer::User(user.into()), connection);
    let one_connection: Vec<Flow> = vec![flow("flood", 0); 200];
    let many_connections: Vec<Flow> = (0..200).map(|connection| flow("flood", connection)).collect();
    for (flood, other) in [(one_connection, flow("flood", 1)), (many_connections, flow("other", 200))] {
        // From the reserve, the shared pool and the overflow slot.
        for bytes in [4 * MIB, 16 * MIB, 100 * MIB] {
            let budget = ResponseBudget::new(SIZES);
            let hold = async |flow: Flow| {
                let started = Instant::now();
                let mut reservation = Reservation::of(flow);
                budget.resize(&mut reservation, bytes).await.unwrap();
                let waited = started.elapsed();
                tokio::time::sleep(Duration::from_secs(1)).await;
                waited
            };
            let later = async {
                tokio::time::sleep(Duration::from_millis(500)).await;
                hold(other).await
            };
            let (_, waited) = tokio::join!(futures::future::join_all(flood.iter().map(|&flow| hold(flow))), later);
            assert!(waited < Duration::from_secs(2), "{waited:?} for {bytes} bytes");
        }
    }
}

#[tokio::test]
async fn a_cancelled_request_lets_smaller_ones_pass() {
    let budget = budget(60_000);
    let _held = [list(&budget, 32).await.unwrap(), list(&budget, 24).await.unwrap(), list(&budget, 33).await.unwrap()];
    let resize = async |mib: usize| budget.resize(&mut Reservation::default(), mib * MIB).await;
    let mut large = Box::pin(resize(16));
    let mut small = pin!(resize(8));
    assert!(poll!(&mut large).is_pending() && poll!(&mut small).is_pending());
    drop(large);
    assert_eq!(poll!(&mut small), Poll::Ready(Ok(())));
}

#[tokio::test]
async fn no_response_exceeds_the_overflow_slot() {
    let budget = budget(50);
    list(&budget, 200).await.unwrap();
    assert_eq!(list(&budget, 201).await.unwrap_err(), NodeError::ResponseTooLarge { bytes_max: 200 * MIB });
}

#[tokio::test]
async fn growing_reservations_do_not_deadlock() {
    let budget = budget(60_000);
    futures::future::join_all((0..16).map(|_| async { drop(list(&budget, 12).await.unwrap()) })).await;
    assert_eq!(used(&budget), 0);
}

#[tokio::test]
async fn one_response_at_a_time_may_exceed_the_budget() {
    let budget = budget(50);
    let first = list(&budget, 100).await.unwrap();
    assert_eq!(used(&budget), 0);
    list(&budget, 32).await.unwrap();
    assert_eq!(list(&budget, 33).await.unwrap_err(), REFUSED);
    drop(first);
    list(&budget, 33).await.unwrap();
}

#[tokio::test]
async fn a_list_is_counted_until_its_last_key_is_dropped() {
    let budget = budget(50);
    let keys = list(&budget, 12).await.unwrap().attach(Bytes::from_static(b"first last"));
    let last = keys.slice(6..);
    drop(keys);
    assert_eq!((&last[..], used(&budget)), (&b"last"[..], 12 * MIB));
    drop(last);
    assert_eq!(used(&budget), 0);
}

#[tokio::test]
async fn an_exhausted_pool_admits_short_responses_but_no_stalled_response() {
    let budget = budget(50);
    let _all = exhaust(&budget).await;
    let mut reservation = Reservation::default();
    budget.resize(&mut reservation, EXEMPT_BYTES_MAX).await.unwrap();
    assert!(!budget.try_charge(&mut reservation, 1));
    budget.resize(&mut reservation, SHORT_BYTES_MAX).await.unwrap();
}

#[tokio::test]
async fn allocated_responses_wait_in_a_bounded_backlog() {
    let budget = budget(60_000);
    let all = exhaust(&budget).await;
    let adopt = async |mib: usize| budget.adopt(&mut Reservation::default(), mib * MIB).await;
    let mut first = pin!(adopt(40));
    assert!(poll!(&mut first).is_pending());
    assert_eq!(poll!(pin!(adopt(40))), Poll::Ready(Err(REFUSED)));
    drop(all);
    first.await.unwrap();
}
