//! Compares the filter with Docker's default profile: call by call, and family by family of sockets.

#![cfg(target_arch = "x86_64")]

use std::collections::BTreeSet;

use super::*;

/// All system calls of x86-64 in the order of their numbers, with what Docker's profile says: a call is allowed, `-`
/// refused, or allowed with a capability after `@`. Numbers stand where some are left out.
///
/// Source: github.com/moby/profiles, `seccomp/default_linux.go`, November 2026. To update it, change the marks; the
/// test then names the differences.
const CALLS: &str = "
    read write open close stat fstat lstat poll lseek mmap mprotect munmap brk rt_sigaction rt_sigprocmask
    rt_sigreturn ioctl pread64 pwrite64 readv writev access pipe select sched_yield mremap msync mincore madvise
    shmget shmat shmctl dup dup2 pause nanosleep getitimer alarm setitimer getpid sendfile socket connect accept
    sendto recvfrom sendmsg recvmsg shutdown bind listen getsockname getpeername socketpair setsockopt getsockopt
    clone fork vfork execve exit wait4 kill uname semget semop semctl shmdt msgget msgsnd msgrcv msgctl fcntl flock
    fsync fdatasync truncate ftruncate getdents getcwd chdir fchdir rename mkdir rmdir creat link unlink symlink
    readlink chmod fchmod chown fchown lchown umask gettimeofday getrlimit getrusage sysinfo times ptrace getuid
    syslog@SYS_ADMIN@SYSLOG getgid setuid setgid geteuid getegid setpgid getppid getpgrp setsid setreuid setregid
    getgroups setgroups setresuid getresuid setresgid getresgid getpgid setfsuid setfsgid getsid capget capset
    rt_sigpending rt_sigtimedwait rt_sigqueueinfo rt_sigsuspend sigaltstack utime mknod -uselib personality -ustat
    statfs fstatfs -sysfs getpriority setpriority sched_setparam sched_getparam sched_setscheduler
    sched_getscheduler sched_get_priority_max sched_get_priority_min sched_rr_get_interval mlock munlock mlockall
    munlockall vhangup@SYS_TTY_CONFIG modify_ldt -pivot_root -_sysctl prctl arch_prctl adjtimex setrlimit
    chroot@SYS_CHROOT sync acct@SYS_PACCT settimeofday@SYS_TIME mount@SYS_ADMIN umount2@SYS_ADMIN -swapon -swapoff
    reboot@SYS_BOOT sethostname@SYS_ADMIN setdomainname@SYS_ADMIN iopl@SYS_RAWIO ioperm@SYS_RAWIO -create_module
    init_module@SYS_MODULE delete_module@SYS_MODULE -get_kernel_syms -query_module quotactl@SYS_ADMIN -nfsservctl
    -getpmsg -putpmsg -afs_syscall -tuxcall -security gettid readahead setxattr lsetxattr fsetxattr getxattr
    lgetxattr fgetxattr listxattr llistxattr flistxattr removexattr lremovexattr fremovexattr tkill time futex
    sched_setaffinity sched_getaffinity set_thread_area io_setup io_destroy io_getevents io_submit io_cancel
    get_thread_area lookup_dcookie@SYS_ADMIN epoll_create epoll_ctl_old epoll_wait_old remap_file_pages getdents64
    set_tid_address restart_syscall semtimedop fadvise64 timer_create timer_settime timer_gettime timer_getoverrun
    timer_delete clock_settime@SYS_TIME clock_gettime clock_getres clock_nanosleep exit_group epoll_wait epoll_ctl
    tgkill utimes -vserver mbind@SYS_NICE set_mempolicy@SYS_NICE get_mempolicy@SYS_NICE mq_open mq_unlink
    mq_timedsend mq_timedreceive mq_notify mq_getsetattr -kexec_load waitid -add_key -request_key -keyctl ioprio_set
    ioprio_get inotify_init inotify_add_watch inotify_rm_watch -migrate_pages openat mkdirat mknodat fchownat
    futimesat newfstatat unlinkat renameat linkat symlinkat readlinkat fchmodat faccessat pselect6 ppoll
    unshare@SYS_ADMIN set_robust_list get_robust_list splice tee sync_file_range vmsplice -move_pages utimensat
    epoll_pwait signalfd timerfd_create eventfd fallocate timerfd_settime timerfd_gettime accept4 signalfd4 eventfd2
    epoll_create1 dup3 pipe2 inotify_init1 preadv pwritev rt_tgsigqueueinfo perf_event_open@SYS_ADMIN@PERFMON
    recvmmsg fanotify_init@SYS_ADMIN fanotify_mark prlimit64 name_to_handle_at open_by_handle_at@DAC_READ_SEARCH
    clock_adjtime syncfs sendmmsg setns@SYS_ADMIN getcpu process_vm_readv process_vm_writev kcmp@SYS_PTRACE
    finit_module@SYS_MODULE sched_setattr sched_getattr renameat2 seccomp getrandom memfd_create -kexec_file_load
    bpf@SYS_ADMIN@BPF execveat -userfaultfd membarrier mlock2 copy_file_range preadv2 pwritev2 pkey_mprotect
    pkey_alloc pkey_free statx io_pgetevents rseq uretprobe 424: pidfd_send_signal -io_uring_setup -io_uring_enter
    -io_uring_register open_tree@SYS_ADMIN move_mount@SYS_ADMIN fsopen@SYS_ADMIN fsconfig@SYS_ADMIN
    fsmount@SYS_ADMIN fspick@SYS_ADMIN pidfd_open clone3@SYS_ADMIN close_range openat2 pidfd_getfd@SYS_PTRACE
    faccessat2 process_madvise@SYS_PTRACE epoll_pwait2 mount_setattr@SYS_ADMIN quotactl_fd@SYS_ADMIN
    landlock_create_ruleset landlock_add_rule landlock_restrict_self memfd_secret process_mrelease futex_waitv
    set_mempolicy_home_node@SYS_NICE cachestat fchmodat2 map_shadow_stack futex_wake futex_wait futex_requeue
    statmount listmount lsm_get_self_attr@SYS_ADMIN lsm_set_self_attr@SYS_ADMIN lsm_list_modules@SYS_ADMIN mseal
    setxattrat getxattrat listxattrat removexattrat
";

/// The families of sockets that Docker's profile allows, as ranges. Source: the same.
const ALLOWED_FAMILIES: [std::ops::RangeInclusive<u32>; 9] = [
    0..=2,
    7..=10,
    13..=18,
    21..=22,
    24..=24,
    26..=33,
    35..=36,
    39..=39,
    41..=45,
];

/// Where this filter differs, with the reason.
const DIFFERENCES: [(&str, &str); 0] = [];

/// Docker's default capabilities that the profile asks for.
const DEFAULT: [&str; 1] = ["CAP_SYS_CHROOT"];

/// Architectures in `struct seccomp_data`. Source: `linux/audit.h`.
const X86_64: u32 = 0xc000_003e;
const I386: u32 = 0x4000_0003;

/// Runs a filter as the kernel does. Returns the action for a call with this first argument.
fn run(program: &BpfProgram, architecture: u32, call: u32, argument: u32) -> u32 {
    // `struct seccomp_data`: number, architecture, instruction pointer, and arguments of 64 bits.
    let word = |offset: u32| match offset {
        0 => call,
        4 => architecture,
        16 => argument,
        _ => 0,
    };
    let mut at = 0;
    let mut accumulator = 0;
    loop {
        let step = &program[at];
        let yes = at + 1 + usize::from(step.jt);
        let no = at + 1 + usize::from(step.jf);
        at = match step.code {
            0x20 => {
                accumulator = word(step.k);
                at + 1
            }
            0x54 => {
                accumulator &= step.k;
                at + 1
            }
            0x05 => at + 1 + step.k as usize,
            0x15 => {
                if accumulator == step.k {
                    yes
                } else {
                    no
                }
            }
            0x25 => {
                if accumulator > step.k {
                    yes
                } else {
                    no
                }
            }
            0x35 => {
                if accumulator >= step.k {
                    yes
                } else {
                    no
                }
            }
            0x06 => return step.k,
            other => panic!("unknown instruction {other:#x}"),
        };
    }
}

/// Returns the error with which a call fails; `None` if it is allowed. Of two filters that refuse a call, the one that
/// was installed last has its way.
fn error_of(filters: &Filters, call: u32, argument: u32) -> Option<i32> {
    let mut refused = filters
        .0
        .iter()
        .rev()
        .map(|filter| run(filter, X86_64, call, argument));
    let error = refused.find(|action| action >> 16 == libc::SECCOMP_RET_ERRNO >> 16);
    error.map(|action| (action & 0xffff) as i32)
}

/// Returns each call of the table: number, name, and the capabilities of which one is needed; `None` if it is always
/// refused.
fn table() -> Vec<(u32, &'static str, Option<Vec<String>>)> {
    let mut next = 0;
    let mut calls = Vec::new();
    for word in CALLS.split_whitespace() {
        if let Some(number) = word.strip_suffix(':') {
            next = number.parse().unwrap();
            continue;
        }
        let mut parts = word.trim_start_matches('-').split('@');
        let name = parts.next().unwrap();
        let capabilities = parts.map(|part| format!("CAP_{part}")).collect();
        calls.push((next, name, (!word.starts_with('-')).then_some(capabilities)));
        next += 1;
    }
    calls
}

#[test]
fn the_filter_allows_what_dockers_newest_profile_allows() {
    let table = table();
    assert_eq!(
        table.last().map(|(number, ..)| i64::from(*number)),
        Some(NEWER.start() - 1)
    );
    let needed = table
        .iter()
        .filter_map(|(_, _, needs)| needs.clone())
        .flatten()
        .collect::<BTreeSet<String>>();
    let mut found = BTreeSet::new();
    for extra in needed.iter().map(String::as_str).chain([""]) {
        let capabilities: Vec<&str> = DEFAULT.into_iter().chain([extra]).collect();
        let filters = Filters::compile(&capabilities).unwrap();
        assert!(filters.0.iter().all(|filter| filter.len() < 4096));
        for (number, name, needs) in &table {
            let has = |needed: &String| capabilities.contains(&needed.as_str());
            let is_allowed = needs
                .as_ref()
                .is_some_and(|needs| needs.is_empty() || needs.iter().any(has));
            let want = match (is_allowed, *name) {
                (true, _) => None,
                (false, "clone3") => Some(libc::ENOSYS),
                (false, _) => Some(libc::EPERM),
            };
            // The argument 0 is allowed for the calls that have a rule about it.
            if error_of(&filters, *number, 0) != want {
                found.insert(*name);
            }
        }
        for newer in [*NEWER.start(), *NEWER.end()] {
            assert_eq!(error_of(&filters, newer as u32, 0), Some(libc::ENOSYS));
        }
    }
    assert_eq!(
        found,
        DIFFERENCES
            .iter()
            .map(|(name, _)| *name)
            .collect::<BTreeSet<_>>()
    );
}

#[test]
fn calls_of_other_architectures_are_never_allowed() {
    const X32_BIT: u32 = 0x4000_0000;
    let filters = Filters::compile(&DEFAULT).unwrap();

    for call in 0..600 {
        let mut actions = filters.0.iter().map(|filter| run(filter, I386, call, 0));
        assert!(
            actions.any(|action| action == libc::SECCOMP_RET_KILL_PROCESS),
            "{call}"
        );
        assert_eq!(
            error_of(&filters, X32_BIT | call, 0),
            Some(libc::EPERM),
            "{call}"
        );
    }
}

/// Guards against CVE-2026-31431: a kernel's `AF_ALG` lets programs become root.
#[test]
fn sockets_and_other_calls_with_rules_are_those_of_docker() {
    let filters = Filters::compile(&DEFAULT).unwrap();
    let refused = |call: i64, argument: u32| error_of(&filters, call as u32, argument).is_some();
    for family in 0..200 {
        let is_allowed = ALLOWED_FAMILIES.iter().any(|range| range.contains(&family));
        assert_eq!(
            refused(libc::SYS_socket, family),
            !is_allowed,
            "family {family}"
        );
    }
    for (value, is_refused) in [
        (0, false),
        (8, false),
        (0x2_0000, false),
        (0x2_0008, false),
        (u32::MAX, false),
        (0x4_0000, true),
    ] {
        assert_eq!(
            refused(libc::SYS_personality, value),
            is_refused,
            "personality {value:#x}"
        );
    }
    for namespace in [
        libc::CLONE_NEWNS,
        libc::CLONE_NEWCGROUP,
        libc::CLONE_NEWUTS,
        libc::CLONE_NEWIPC,
        libc::CLONE_NEWUSER,
    ] {
        assert!(
            refused(libc::SYS_clone, namespace as u32 | libc::SIGCHLD as u32),
            "{namespace:#x}"
        );
    }
    assert!(
        refused(libc::SYS_clone, libc::CLONE_NEWPID as u32)
            && refused(libc::SYS_clone, libc::CLONE_NEWNET as u32)
    );
    assert!(!refused(libc::SYS_clone, libc::CLONE_THREAD as u32));
}
