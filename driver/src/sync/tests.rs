//! The primitives under a driver with one thread. What other threads would do happens while that one is blocked.

use super::*;
use crate::collections::HashSet;
use crate::thread::{self, Parker};
use crate::{Driver, LocalFuture, install, now, since};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

const HOUR: Duration = Duration::from_secs(3600);

struct Script {
    now: Cell<Instant>,
    timer: Cell<Option<Instant>>,
    others: RefCell<VecDeque<Box<dyn FnOnce()>>>,
}

impl Script {
    fn install() -> Rc<Self> {
        let script = Rc::new(Self { now: Cell::new(Instant::now()), timer: Cell::default(), others: RefCell::default() });
        install(Some(script.clone()));
        script
    }

    fn meanwhile(&self, other: impl FnOnce() + 'static) {
        self.others.borrow_mut().push_back(Box::new(other));
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Driver for Script {
    fn now(&self) -> Instant {
        self.now.get()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn random(&self) -> u64 {
        0
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.timer.set(Some(deadline));
        Box::pin(std::future::poll_fn(move |_| if now() < deadline { Poll::Pending } else { Poll::Ready(()) }))
    }

    fn spawn(&self, _: LocalFuture<'static>) {
        unreachable!("no event loop");
    }

    fn spawn_thread(&self, _: &str, body: Box<dyn FnOnce() + Send>) {
        self.meanwhile(body);
    }

    fn run_event_loop(&self, _: LocalFuture<'_>) {
        unreachable!("no event loop");
    }

    fn block_on(&self, mut future: Pin<&mut dyn Future<Output = ()>>) {
        let (woken, timer) = (Arc::new(Woken(AtomicBool::new(false))), self.timer.take());
        while future.as_mut().poll(&mut Context::from_waker(&Waker::from(woken.clone()))).is_pending() {
            while !woken.0.swap(false, Ordering::Relaxed) {
                let Some(other) = self.others.borrow_mut().pop_front() else {
                    self.now.set(timer.expect("deadlock"));
                    break;
                };
                other();
            }
        }
    }
}

#[test]
fn an_unlock_wakes_the_waiter() {
    static MUTEX: Mutex<u8> = Mutex::new(0);
    static LOCK: RwLock<u8> = RwLock::new(0);
    let script = Script::install();
    let mut held = MUTEX.lock().unwrap();
    script.meanwhile(move || *held = 1);
    assert_eq!(*MUTEX.lock().unwrap(), 1);
    let reader = LOCK.read().unwrap();
    script.meanwhile(move || drop(reader));
    let mut writer = LOCK.write().unwrap();
    script.meanwhile(move || *writer = 2);
    assert_eq!(*LOCK.read().unwrap(), 2);
}

#[test]
fn a_wait_ends_by_notification_or_on_the_simulated_clock() {
    let (script, parker, began) = (Script::install(), Rc::new(Parker::default()), now());
    parker.park_timeout(HOUR);
    assert_eq!(since(began), HOUR);
    let other = parker.clone();
    script.meanwhile(move || other.unpark());
    parker.park_timeout(HOUR);
    assert_eq!(since(began), HOUR, "the waiter that timed out must not take the notification");
    thread::sleep(HOUR);
    assert_eq!(since(began), 2 * HOUR);
}

#[test]
fn a_receiver_sees_messages_timeouts_and_the_end() {
    let (script, (sender, receiver)) = (Script::install(), mpsc::channel());
    assert_eq!(receiver.recv_timeout(HOUR), Err(mpsc::RecvTimeoutError::Timeout));
    let sender = thread::spawn("sender", move || sender.send(1).map(|()| sender)).unwrap();
    assert_eq!(receiver.recv(), Ok(1));
    let sender = sender.join().unwrap();
    script.meanwhile(move || drop(sender));
    assert_eq!(receiver.recv(), Err(mpsc::RecvError));
}

#[test]
fn hash_order_is_fixed_only_under_a_driver() {
    let order = || (0..100).collect::<HashSet<u32>>().into_iter().collect::<Vec<_>>();
    assert_ne!(order(), order());
    Script::install();
    assert_eq!(order(), order());
}
