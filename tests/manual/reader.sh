# Follows a page of the manual as a reader would, on machines in namespaces.
#
# A script in pages/ has one line for each code block that it covers. The line takes the first unread block of the current
# page that starts with its words. A test in tests/tests/repository/manual.rs fails if no script takes a block.
#
#   page NAME                   turns to docs/NAME.md; a script begins at the page of its own name
#   follow 'WORDS' [COUNT]      runs the block's commands, or the first COUNT, and compares their output with the page
#   save 'WORDS' FILE           writes the block to a file, which the script then uses
#   plan 'WORDS' [FLAG...]      writes the block to compose.yml, and runs 'shoal stack deploy --dry-run'
#   shows 'WORDS' COMMAND...    compares the block with the output of a command
#   elsewhere 'WORDS' TEST      names the test in tests/tests/e2e that runs the block
#   exempt 'WORDS' 'REASON'     says why the block cannot run here
#
# 'resume [COUNT]' runs further commands of a block, and "omit 'REASON'" leaves one out. Between these lines, the script
# does what the reader does without a command, and checks the effects. Variables before 'follow' or 'resume' say more:
#
#   status=N                    the commands exit with N; so does a command whose comment is '# fails', with 1
#   repeat=yes                  they are repeated until they succeed; so is a command whose comment starts with '# repeat'
#   varies=PATTERN              this part of their output is not compared
#   background=yes              they keep running until 'interrupt'; their output is in the file $output
#   prompt=TEXT typed=LINE      they run on a terminal, where the reader types LINE after TEXT has appeared; both may
#                               have several lines
#   at=N                        commands without a prompt run on machine N, and not on the laptop
#
# The laptop and the machines' consoles share one working directory.
# shellcheck shell=bash disable=SC2154 # namespaces.sh sets 'here', and page.py the variables of a block
manual=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
. "$manual/../machine/namespaces.sh"
. "$manual/internet.sh"
. "$manual/images.sh"
. "$manual/cluster.sh"
repository=$(realpath "$manual/../..")
REPEAT_SECONDS=${SHOAL_REPEAT_SECONDS:-120}

page=$repository/docs/${0##*/}.md
[ "${0##*/}" != readme ] || page=$repository/README.md
output=$STORY_DIR/output
commands_run=0 next=0 block_commands=() running=()
declare -A blocks_read

# The machine whose prompt is '#'. The prompt 'nN#' is machine N, and a script may name others.
manager=1
declare -A machine_named

# What the reader types in place of the page's placeholders, as pairs.
substitutes=()

exec </dev/null
export HOME=$STORY_DIR/home
unset XDG_{CACHE,CONFIG}_HOME CURL_HOME DOCKER_CONFIG {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
mkdir "$HOME"
cd "$HOME" || exit
# On a terminal, curl shows no progress either.
echo no-progress-meter >"$HOME/.curlrc"
trap finish EXIT

finish() {
  local code=$? machine
  if [ $code = 0 ]; then
    leave_block
    echo "The page works as printed: $commands_run commands, $SECONDS s."
    return
  fi
  for machine in "$STORY_DIR"/n?; do
    printf '\n--- end of the log of %s\n' "${machine##*/}"
    tail -n 15 "$machine/var/upper/log/shoald.log" 2>/dev/null || true
  done
}

# From now on, the reader types $2 where the page has $1, and expects it in the output.
substitute() {
  substitutes=("$1" "$2" "${substitutes[@]}")
}

substituted() {
  local text=$1 pair
  for ((pair = 0; pair < ${#substitutes[@]}; pair += 2)); do
    text=${text//"${substitutes[pair]}"/"${substitutes[pair + 1]}"}
  done
  printf '%s' "$text"
}

leave_block() {
  [ "$next" = ${#block_commands[@]} ] || { echo "this command was not run: ${block_commands[next]}" && exit 1; }
}

page() {
  page=$repository/docs/$1.md
}

open_block() {
  local assignments
  leave_block
  assignments=$(python3 "$manual/page.py" block "$page" "$1" "${blocks_read[$page]:-}")
  eval "$assignments"
  blocks_read[$page]+=" $block_number"
  next=0
}

follow() {
  open_block "$1"
  resume "${2:-}"
}

resume() {
  local end=${#block_commands[@]}
  [ -z "${1:-}" ] || end=$((next + $1))
  while [ "$next" -lt "$end" ]; do
    check "${block_prompts[next]}" "$(substituted "${block_commands[next]}")" "$(substituted "${block_outputs[next]}")"
    next=$((next + 1))
  done
}

omit() {
  echo "Not run: ${block_commands[next]}: $1"
  next=$((next + 1))
}

save() {
  open_block "$1"
  next=${#block_commands[@]}
  substituted "$block_text" >"$2"
}

plan() {
  save "$1" compose.yml
  run shoal stack deploy --dry-run --resolve-image never "${@:2}"
}

shows() {
  open_block "$1"
  check '$' "${*:2}" "$(substituted "$block_text")"
}

exempt() {
  open_block "$1"
  next=${#block_commands[@]}
  echo "Not run here: $1: $2"
}

elsewhere() {
  exempt "$1" "the test $2 runs it"
}

# Runs the command $2 at the prompt $1. It has to print $3, unless the page shows no output.
check() {
  local end=$((SECONDS + REPEAT_SECONDS)) wanted=${status:-0} code
  [[ $2 != *'# fails' ]] || wanted=1
  commands_run=$((commands_run + 1))
  printf '[%3d s] %s %s\n' $SECONDS "${1:-\$}" "$2"
  : >"$output"
  if [ -n "${background:-}" ]; then
    start_in_background "$1" "$2"
    return
  fi

  while true; do
    code=0
    type_at "$1" "$2" &>"$output" || code=$?
    if [ $code = "$wanted" ] && { [ -z "$3" ] || python3 "$manual/page.py" compare "$3" "${varies:-}" <"$output"; }; then
      cat "$output"
      return
    fi
    [[ (-n ${repeat:-} || $2 = *'# repeat'*) && $SECONDS -lt $end ]] || break
    sleep 1
  done
  cat "$output"
  printf '\nThe status is %s. The page has status %s and this output:\n%s\n' $code "$wanted" "$3"
  return 1
}

# Sets 'console' to a command that runs a line of the shell at the prompt $1. It is empty for the laptop.
choose_console() {
  local name=${1%#} machine
  case $1 in
    '$') machine='' ;;
    '') machine=${at:-} ;;
    '#') machine=$manager ;;
    *) machine=${machine_named[$name]:-${name#n}} ;;
  esac
  console=()
  [ -n "$machine" ] || return 0

  # Variables outlast a command, as in a shell that stays open.
  # shellcheck disable=SC2016
  console=(nsenter --target "$(cat "$STORY_DIR/n$machine/pid")" --mount --net --uts
    env -i HOME=/root TERM=dumb PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin bash -o pipefail -ac
    '[ ! -e /run/variables ] || . /run/variables; cd "$0"; eval "$1" || exit; export -p | grep "^declare -x" >/run/variables' "$PWD")
}

type_at() {
  local console
  choose_console "$1"
  if [ -n "${prompt:-}" ]; then
    [ ${#console[@]} -gt 0 ] || console=(bash -c)
    touch "$STORY_DIR/on-terminal"
    type_after_prompt | on_terminal "${console[@]}" "$2"
  elif [ ${#console[@]} -gt 0 ]; then
    "${console[@]}" "$2"
  else
    eval "$2"
  fi
}

on_terminal() {
  local code=0
  SHELL=/bin/bash TERM=dumb script --quiet --return --command "${*@Q}" /dev/null || code=$?
  rm "$STORY_DIR/on-terminal"
  return $code
}

type_after_prompt() {
  local prompts lines index
  mapfile -t prompts <<<"$prompt"
  mapfile -t lines <<<"$typed"
  for index in "${!prompts[@]}"; do
    eventually 15 grep -F -- "${prompts[index]}" "$output" >&2 || return
    printf '%s\n' "${lines[index]}"
  done
  # At the end of its input, 'script' would type Ctrl-D.
  eventually 30 test ! -e "$STORY_DIR/on-terminal" >&2
}

start_in_background() {
  local console
  choose_console "$1"
  [ ${#console[@]} -gt 0 ] || console=(bash -c)
  setsid "${console[@]}" "$2" &>"$output" &
  running+=($!)
}

# Ends the commands that run in the background.
interrupt() {
  local group
  for group in "${running[@]}"; do
    kill -TERM -- "-$group"
    wait "$group" || true
    eventually 15 eval "! pgrep --pgroup $group"
  done
  running=()
}
