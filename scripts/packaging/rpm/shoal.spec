# The RPM package. scripts/package --all has built its files, and defines `version` and `tree`.
Name: shoal
Version: %{version}
Release: 1
Summary: Container orchestrator with the user model of Docker Swarm
License: Apache-2.0
Recommends: nftables
Requires(pre): /usr/sbin/groupadd

# The programs are stripped and the pages compressed already.
%global __os_install_post %{nil}
%global _build_id_links none

%description
Runs containers on a group of machines with the commands of Docker Swarm.
Containers run on Docker Engine where one is running, and otherwise on shoal's embedded runtime.

%install
cp -a %{tree}/. %{buildroot}

%pre
# Members may use the daemon's socket, which gives them root's rights.
getent group shoal >/dev/null || groupadd --system shoal

%post
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  # Containers run on while the daemon restarts.
  if [ "$1" = 1 ]; then systemctl enable --now shoald; else systemctl try-restart shoald; fi
fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl disable --now shoald
fi
if [ "$1" = 0 ] && [ -e /var/lib/shoal/node-id ]; then
  echo "shoal: this node is still a cluster member and its tasks keep running; to stop them, reinstall shoal and run 'shoal leave --force'." >&2
fi

%files
%dir /etc/shoal
%config(noreplace) /etc/shoal/shoald.toml
%config(noreplace) /etc/needrestart/conf.d/shoal.conf
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/shoal
%doc /usr/share/man/man?/*
