# Stands in for redis:7, which unlike Debian's build accepts other containers without a password.
FROM shoal/databases
WORKDIR /data
ENTRYPOINT ["sh", "-c", "exec \"$@\" --protected-mode no", "-"]
