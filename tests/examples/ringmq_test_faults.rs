//! A library for `LD_PRELOAD` that gives a server a limping disk and a wrong clock. It needs neither
//! root nor support in the server.
//!
//! The clock is libc's, and is replaced here. Servers call the kernel directly for their files, so
//! a seccomp filter holds those calls until a thread of this library has decided on them. That
//! thread and its children have no filter. Operations of io_uring are out of reach.
#![allow(unsafe_code)] // It stands between a program and libc.

#[path = "../src/chaos/limping/switches.rs"]
mod switches;

use libc::{c_int, c_long, c_ulong, c_void, clockid_t, seccomp_notif, sock_filter, timespec};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};
use std::{io, mem, ptr, thread};
use switches::{DELAY_UNIT_MS, FaultSwitch, SWITCH_COUNT, SWITCHES_VARIABLE};

const READS: [c_long; 3] = [libc::SYS_pread64, libc::SYS_preadv, libc::SYS_sendfile];
const WRITES: [c_long; 2] = [libc::SYS_pwrite64, libc::SYS_pwritev];
const SYNCS: [c_long; 2] = [libc::SYS_fsync, libc::SYS_fdatasync];

static SWITCHES: OnceLock<&[AtomicU8; SWITCH_COUNT]> = OnceLock::new();

/// The loader calls it before `main`, while the process has one thread.
#[used]
#[unsafe(link_section = ".init_array")]
static INSTALL: extern "C" fn() = install;

extern "C" fn install() {
    let Some(path) = std::env::var_os(SWITCHES_VARIABLE) else { return };
    let file = std::fs::File::open(path).expect("the test has created the switches");
    let (access, fd) = (libc::PROT_READ, file.as_raw_fd());
    // SAFETY: a new mapping changes no memory that is in use.
    let map = unsafe { libc::mmap(ptr::null_mut(), SWITCH_COUNT, access, libc::MAP_SHARED, fd, 0) };
    assert!(map != libc::MAP_FAILED, "mapping the switches: {}", io::Error::last_os_error());
    // SAFETY: the file has this length, stays mapped, and is only read, with relaxed loads.
    SWITCHES.get_or_init(|| unsafe { &*map.cast::<[AtomicU8; SWITCH_COUNT]>() });
    // A thread inherits the filter of its parent, so this one starts first.
    let (sender, listener) = mpsc::channel();
    thread::spawn(move || supervise(listener.recv().expect("the filter is installed")));
    sender.send(install_filter()).expect("the thread waits");
}

fn switch(which: FaultSwitch) -> u8 {
    SWITCHES.get().map_or(0, |all| all[which as usize].load(Ordering::Relaxed))
}

fn delay(which: FaultSwitch) -> Duration {
    Duration::from_millis(u64::from(switch(which)) * DELAY_UNIT_MS)
}

/// libc's function, with the test's offset on the wall clock.
///
/// # Safety
///
/// `time` is valid for reads and writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    type ClockFunction = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
    static REAL: OnceLock<ClockFunction> = OnceLock::new();
    let real = *REAL.get_or_init(|| {
        // SAFETY: the name is a C string.
        let symbol = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
        // SAFETY: libc has this function, with this signature.
        unsafe { mem::transmute::<*mut c_void, ClockFunction>(symbol) }
    });
    // SAFETY: the caller has promised what the function needs.
    let result = unsafe { real(clock, time) };
    if result == 0 && matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) {
        let hours = i64::from(switch(FaultSwitch::ClockHours).cast_signed());
        // SAFETY: the function has just written there.
        unsafe { (*time).tv_sec += hours * 3600 };
    }
    result
}

/// Holds the file calls of this thread and its later children. Returns the descriptor that
/// announces them.
fn install_filter() -> c_int {
    let instruction = |code: u32, jf: u8, k: u32| sock_filter { code: code as u16, jt: 0, jf, k };
    let returns = |action: u32| instruction(libc::BPF_RET | libc::BPF_K, 0, action);
    // The first word that a filter sees is the number of the call.
    let mut code = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for call in READS.into_iter().chain(WRITES).chain(SYNCS) {
        code.push(instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, call as u32));
        code.push(returns(libc::SECCOMP_RET_USER_NOTIF));
    }
    code.push(returns(libc::SECCOMP_RET_ALLOW));
    let program = libc::sock_fprog { len: code.len() as u16, filter: code.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true).expect("any process may give up privileges");
    let mode = c_ulong::from(libc::SECCOMP_SET_MODE_FILTER);
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the program, which lives until the call returns.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    assert!(listener >= 0, "installing a seccomp filter: {}", io::Error::last_os_error());
    listener as c_int
}

/// Decides on each call that the filter holds, for as long as the process runs.
fn supervise(listener: c_int) {
    block_signals();
    let mut reads_busy_until = Instant::now();
    loop {
        // SAFETY: it consists of integers, which the kernel wants to be zeros.
        let mut call: seccomp_notif = unsafe { mem::zeroed() };
        // SAFETY: this request fills such a struct.
        if unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } != 0 {
            // A signal has interrupted the caller, or the process was frozen.
            continue;
        }
        let (id, number) = (call.id, c_long::from(call.data.nr));
        let is_read = READS.contains(&number);
        let hangs = move || is_read && switch(FaultSwitch::ReadsHang) != 0;
        let now = Instant::now();
        let wait = if is_read {
            reads_busy_until = reads_busy_until.max(now) + delay(FaultSwitch::ReadDelay);
            reads_busy_until - now
        } else if SYNCS.contains(&number) || bypasses_page_cache(call.data.args[0] as c_int) {
            delay(FaultSwitch::WriteDelay)
        } else {
            Duration::ZERO
        };
        if is_read && switch(FaultSwitch::ReadsFail) != 0 {
            respond(listener, id, Some(libc::EIO));
        } else if wait.is_zero() && !hangs() {
            respond(listener, id, None);
        } else {
            thread::spawn(move || {
                thread::sleep(wait);
                while hangs() {
                    thread::sleep(Duration::from_millis(50));
                }
                respond(listener, id, None);
            });
        }
    }
}

/// A broker blocks signals in its threads and waits for them. One that came here would end it.
fn block_signals() {
    let mut all = mem::MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: the function writes such a set.
    unsafe { libc::sigfillset(all.as_mut_ptr()) };
    // SAFETY: the set is initialized, and the earlier one is not asked for.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), ptr::null_mut()) };
}

fn bypasses_page_cache(fd: c_int) -> bool {
    // SAFETY: this command touches no memory.
    let flags = unsafe { libc::fcntl(fd, libc::F_GETFL) };
    flags & (libc::O_DIRECT | libc::O_DSYNC) != 0
}

/// Fails a call with this error, or lets the kernel execute it.
fn respond(listener: c_int, id: u64, errno: Option<c_int>) {
    let flags = if errno.is_some() { 0 } else { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 };
    let mut response = libc::seccomp_notif_resp { id, val: 0, error: -errno.unwrap_or(0), flags };
    // SAFETY: this request reads such a struct. It fails if a signal has ended the call.
    unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
}
