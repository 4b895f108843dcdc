# Reads the lines of curl-loop in order of time. For each time that a node was off, prints the node and what the others saw:
# "changed" if the home page became a redirect, "up" if it answered before the node returned, and otherwise "down".
function finish() {
    if (killed != "") print killed, outcome
}

{ time = $1; node = $2; status = $3 }

status == "off" && node != off {
    finish()
    killed = off = node
    since = time
    outcome = "down"
}
status != "off" && node == off { off = "" }
# An answer just after the kill may belong to an earlier request.
status == 200 && off != "" && time > since + 3 && outcome == "down" { outcome = "up" }
status == 302 { outcome = "changed" }

END { finish() }
