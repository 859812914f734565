#!/bin/sh
# Stands in for nvidia-smi: prints what the container has of its GPUs, and waits.

for device in /dev/nvidia* /dev/dri/*; do
  stat -c '%n %F %t:%T %a %u:%g' "$device"
  if (: <"$device") 2>/dev/null; then echo "  readable"; fi
  if (: >>"$device") 2>/dev/null; then echo "  writable"; fi
done
awk '$5 ~ /nvidia|cuda/ { print $5, $6 }' /proc/self/mountinfo | sed 's/,[a-z]*atime//' | sort
cat /usr/lib/x86_64-linux-gnu/libcuda.so.1
echo "variable: ${NVIDIA_VISIBLE_DEVICES:-}"
echo "groups: $(id -G)"
echo end
exec sleep 999
