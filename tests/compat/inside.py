"""Prints what a program sees in a container, row by row: inside.py inside. SHOAL_COMPAT_SOCKETS has the nodes' sockets."""

import re
import tempfile
from pathlib import Path

import images
from nodes import Nodes

LIMITS = "--limit-memory=64M --limit-cpu=0.5 --limit-pids=77".split()
# What is looked at, and the shell's command for it.
QUESTIONS = {
    "rights": "grep -E '^(Uid|Gid|Groups|Cap|NoNewPrivs|Seccomp:|SigBlk)' /proc/1/status",
    "rights of a further program": "grep -E '^(Uid|Gid|Groups|Cap|NoNewPrivs|Seccomp:|SigBlk)' /proc/self/status",
    "profile of AppArmor": "cat /proc/1/attr/current || echo none",
    "limits of a process": "cat /proc/1/limits",
    "limits of all": "cd /sys/fs/cgroup; for file in memory.max cpu.max pids.max memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us"
    " pids/pids.max; do cat $file; done",
    "umask and score": "umask; cat /proc/1/oom_score_adj",
    "environment": "tr '\\0' '\\n' </proc/1/environ | cut -d= -f1 | sort",
    "open files": "ls /proc/1/fd",
    "devices": "ls -l /dev | awk 'NR > 1 { print $1, $3, $4, $5 == int($5) ? \"\" : $5 $6, $(NF - ($(NF - 1) == \"->\" ? 2 : 0)) }'",
    "mounts": "awk '{ for (at = 7; $at != \"-\"; at++); print $5, $(at + 1), $6 }' /proc/1/mountinfo | sort",
    "masked files": "for file in asound acpi interrupts kcore keys latency_stats timer_list timer_stats sched_debug scsi; do"
    " file=/proc/$file; [ -e $file ] && echo $file $(head -c 1 $file 2>/dev/null | wc -c) $(ls $file | wc -w); done",
    "masked directories": "ls -A /sys/firmware /sys/devices/virtual/powercap /sys/devices/system/cpu/cpu0/thermal_throttle",
    "settings that can be written": "find /proc/sys -type f | while read -r file; do [ -w $file ] && echo $file; done | sort",
    "control groups": "sed 's/[0-9a-z]\\{20,\\}/ID/g' /proc/1/cgroup; mkdir /sys/fs/cgroup/own",
    "interfaces": "ls /sys/class/net; cat /proc/sys/net/ipv6/conf/all/disable_ipv6",
    "files for names": "ls -l /etc/hosts /etc/hostname /etc/resolv.conf | cut -d' ' -f1; ls -A /.dockerenv /etc/mtab",
    "what is refused": "mount -t tmpfs none /tmp; unshare -m true; unshare -U true; mknod /tmp/disk b 7 0; hostname other; date -s 12:00 >/dev/null; chroot / true",
    "keyrings and time": "cat /proc/keys; cat /proc/uptime | wc -w",
}


def main():
    nodes = Nodes()
    with tempfile.TemporaryDirectory() as directory:
        archive = Path(directory, "image.tar")
        images.pack(archive, ["inside"])
        nodes.load(archive.read_bytes())
    nodes.serve("inside", *LIMITS, "inside")
    nodes.wait_running()
    for what, command in QUESTIONS.items():
        print("##", what)
        print(re.sub(r"\b[0-9a-f]{64}\b", "ID", nodes.execute("inside", "sh", "-c", command)).strip(), flush=True)
    nodes.clear("inside")


if __name__ == "__main__":
    main()
