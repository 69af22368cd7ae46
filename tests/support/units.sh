# shellcheck shell=bash
# Sourced by the scripts that run the commands of a unit without systemd.

# unit_setting FILE KEY
unit_setting() { sed -n "s/^$2=//p" "$1"; }

# run_unit FILE KEY [PREFIX...]: replaces this shell with the command of the key, if the unit has that key. The command gets
# only the unit's variables. As in systemd, `${NAME}` is one word even if it is empty, and `$$` is a dollar sign.
run_unit() {
    local file variables command
    mapfile -t variables < <(unit_setting "$1" Environment)
    for file in $(unit_setting "$1" EnvironmentFile); do mapfile -t -O ${#variables[@]} variables <"$file" || exit; done
    # shellcheck disable=SC2016
    command=$(unit_setting "$1" "$2" | sed 's/\${[A-Z_]*}/"&"/g; s/\$\$/$/g')
    exec "${@:3}" env -i -C / "${variables[@]}" /bin/sh -c "exec $command"
}
