# Runs the commands of a page of the manual in one shell, on machines in namespaces, and compares their output with it.
# shellcheck shell=bash disable=SC2154 # namespaces.sh sets 'here'
. "$(dirname "$0")/../namespaces.sh"
. "$(dirname "$0")/internet.sh"
repository=$(realpath "$here/../..")
REPEAT_SECONDS=120
commands=0
exec </dev/null

# Runs the command $1, which has to print $2. It has to succeed, or end with status 1 if its comment is '# fails'. Only
# a command whose comment starts with '# repeat' gets further tries.
check() {
  local end=$((SECONDS + REPEAT_SECONDS)) output=$STORY_DIR/output wanted=0 status
  [[ $1 != *'# fails' ]] || wanted=1
  commands=$((commands + 1))
  printf '[%3d s] $ %s\n' $SECONDS "$1"
  while true; do
    status=0
    eval "$1" &>"$output" || status=$?
    if [ $status = $wanted ] && python3 "$here/tutorial/page.py" compare "$2" <"$output"; then
      cat "$output"
      return
    fi
    [[ $1 = *'# repeat'* && $SECONDS -lt $end ]] || break
    sleep 1
  done
  cat "$output"
  printf '\nThe status is %s. The page has status %s and this output:\n%s\n' $status $wanted "$2"
  return 1
}

# A page names this function in a comment, once it has a cluster.
use_stand_ins() {
  shoal image load --all <"$STORY_DIR/postgres.tar" >/dev/null
  shoal route config --acme-directory "https://$SWITCH:14000/dir" --acme-root "$STORY_DIR/tls.pem" >/dev/null
}

# Follows the page $1 with $2 empty machines.
follow_page() {
  local machine script
  cd "$STORY_DIR" || return
  export HOME=$STORY_DIR/home
  unset XDG_{CACHE,CONFIG}_HOME CURL_HOME DOCKER_CONFIG
  mkdir "$HOME"
  # On a terminal, curl shows no progress either.
  echo no-progress-meter >"$HOME/.curlrc"
  start_internet
  for machine in $(seq "$2"); do
    boot "$machine"
    connect_to_internet "$machine"
  done

  cd "$repository" || return
  script=$(python3 "$here/tutorial/page.py" script "$1")
  eval "$script"
  echo "The story ended well."
}
