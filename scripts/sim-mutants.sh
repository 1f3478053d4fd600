#!/bin/bash
# Breaks one rule at a time, as the patches in testing/sim/mutants say, and has the simulator find each of them:
#
#     scripts/sim-mutants.sh [NAME...]
#
# The first line of a patch says which invariants must find the mutant, and optionally a theme. It is found when a seed violates one of them with it,
# and nothing without it. One that no seed finds within so many cluster-hours (PRIMACY_MUTANT_HOURS, 2000), that does not
# compile, or whose patch does not apply, fails the run. Prints a table that says how soon each was found.
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
mutants=$root/testing/sim/mutants
hours=${PRIMACY_MUTANT_HOURS:-2000}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/source"
cd "$root"
# Touched, because cargo would take what an earlier run has built from a mutant for up to date.
git ls-files -z --cached --others --exclude-standard |
    tar --create --null --ignore-failed-read --files-from=- 2> /dev/null | tar --extract --touch --directory="$work/source"
cd "$work/source"

# One target directory for all, and for nothing else: a mutant costs two crates.
export CARGO_TARGET_DIR=$root/target/mutants
build() {
    "$root/scripts/cargo.sh" build --profile sim --locked --quiet --package primacy-sim &&
        cp "$CARGO_TARGET_DIR/sim/primacy-sim" "$work/$1"
}

# The first seed from $1 on, within $2 cluster-hours of theme $3, that fails with the mutant, and the violated invariant's name; nothing if none does.
first_failure() {
    local code=0
    "$work/mutant" run --seed "$1" --hours "$2" ${3:+--theme "$3"} > "$work/output" 2>&1 || code=$?
    if [[ $code -gt 1 ]]; then
        tail -5 "$work/output" >&2
    fi
    # Seeds run side by side and are begun in their order: of those that failed, the lowest is the first.
    sed -n 's/^seed \([0-9]*\): \([a-z-]*\) at .*/\1 \2/p' "$work/output" | sort -n | head -1
}

# The table's row for the mutant that the sources have.
row() {
    local expected rule seed=0 theme='' spent=0 invariant failure
    IFS=: read -r expected rule <<< "$(sed -n '1s/^# //p' "$mutants/$1.patch")"
    [[ ! $expected =~ with\ (.+) ]] || theme=${BASH_REMATCH[1]}
    build mutant || { echo "$1 does not compile" >&2; return 1; }
    # Random seeds rarely lose a site of a settled cluster. `make test` shows that these layouts pass without the mutant.
    if [[ $expected == site-forecast ]]; then
        "$root/scripts/cargo.sh" test --profile sim --locked --quiet --package primacy-sim --test simulation some_layouts > "$work/output" 2>&1 || true
        grep -q ': site-forecast at ' "$work/output" || { echo "$1 was not found in the layouts of sites" >&2; return 1; }
        echo "| \`$1\` |$rule | | | $expected |"
        return
    fi
    while true; do
        failure=
        ((spent >= hours)) || failure=$(first_failure $((seed + 1)) $((hours - spent)) "$theme")
        if [[ -z $failure ]]; then
            echo "$1 was not found in $hours cluster-hours" >&2
            return 1
        fi
        read -r seed invariant <<< "$failure"
        spent=$((spent + $(sed -n 's/^\([0-9]*\)\.[0-9] cluster-hours,.*/\1/p' "$work/output")))
        # A seed that also fails without the mutant proves nothing.
        if [[ " ${expected%% with *}," == *" $invariant,"* ]] && "$work/original" replay "$seed" > /dev/null 2>&1; then
            break
        fi
    done
    echo "| \`$1\` |$rule | $seed | $spent | $invariant |"
}

build original
echo '| mutant | what is wrong with it | seed | cluster-hours | found by |'
echo '|---|---|---|---|---|'
if [[ $# == 0 ]]; then
    mapfile -t names < <(cd "$mutants" && printf '%s\n' *.patch)
    set -- "${names[@]%.patch}"
fi
failed=0
for name; do
    if ! git apply "$mutants/$name.patch"; then
        echo "$name no longer applies to the sources" >&2
        failed=1
        continue
    fi
    row "$name" || failed=1
    git apply --reverse "$mutants/$name.patch"
done
exit $failed
