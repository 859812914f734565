#!/probe/busybox sh
# Prints what a program in a container sees: how it was started, and the tree of files. Names are bytes, hence 'cat -v'.
b=/probe/busybox
{
  for word in "$0" "$@"; do echo "argument $word"; done
  echo "directory $($b pwd)"
  echo "user $($b id)"
  # Not 'env': the shell drops variables with odd names.
  $b tr '\0' '\n' <"/proc/$$/environ" | $b sed 's/^/variable /'
  $b find / -xdev -path /probe -prune -o -print0 |
    $b xargs -0 $b stat -c 'entry %F|%a|%u:%g|%t:%T|%s|%h|%Y|%N'
  $b find / -xdev \( -path /probe -o -path /etc/hosts -o -path /etc/hostname -o -path /etc/resolv.conf \) -prune -o \
    -type f -print0 | $b xargs -0 -r $b md5sum | $b sed 's/^/content /'
} 2>&1 | $b cat -v
