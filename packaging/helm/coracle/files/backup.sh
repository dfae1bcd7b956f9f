# shellcheck shell=sh disable=SC2154
# Takes a backup, and deletes the oldest ones. The CronJob defines $name and $keep.
set -eu
all_but_newest() { printf '%s\n' "/backups/$name"-????????T??????Z.backup | grep -Fv '?' | head -n "-$1"; }
new=/backups/$name-$(date -u +%Y%m%dT%H%M%SZ).backup
# A backup replaces none with a higher revision, so a cluster that has lost its data cannot rotate the good ones away.
replaced=$(all_but_newest $((keep - 1)) | tail -n 1)
coracle backup "${replaced:-$new}"
if [ -n "$replaced" ] && [ "$replaced" != "$new" ]; then mv -v "$replaced" "$new"; fi
all_but_newest "$keep" | xargs -r rm -v
