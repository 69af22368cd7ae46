# Sourced by scripts that use the console in a browser, by the WebDriver protocol. They have `within`, the folder $work,
# and a `cleanup` that ends the process $load. Leaves with status 77 where there is no `chromedriver`.
command -v chromedriver >/dev/null || { echo "there is no chromedriver here"; exit 77; }

# driver METHOD PATH [BODY]: a request to the browser. Prints its value.
driver() { curl -sf -X "$1" "http://$at$2" ${3:+-H "content-type: application/json" -d "$3"} | jq -r .value; }
# text ELEMENT, click ELEMENT, type ELEMENT TEXT: elements by their CSS selectors.
element() {
    driver POST "$session/element" "$(jq -n --arg css "$1" '{using: "css selector", value: $css}')" | jq -r '.[]'
}
text() { driver GET "$session/element/$(element "$1")/text"; }
click() { driver POST "$session/element/$(element "$1")/click" '{}' >/dev/null; }
type() { driver POST "$session/element/$(element "$1")/value" "$(jq -n --arg text "$2" '{text: $text}')" >/dev/null; }
shows() { [[ $(text "$1") = *"$2"* ]]; }
# view NAME: follows the link to a view of the console; the overview has an empty name.
view() {
    click "#views a[href='#/$1']"
    within 5 "the view \"$1\" is open" element_exists "#views a[href='#/$1'][aria-current]" >/dev/null
}
element_exists() { [ -n "$(element "$1")" ]; }
# window WIDTH [HEIGHT]: the page gets a window of this size.
window() {
    driver POST "$session/goog/cdp/execute" "{\"cmd\": \"Emulation.setDeviceMetricsOverride\",
        \"params\": {\"width\": $1, \"height\": ${2:-1300}, \"deviceScaleFactor\": 1, \"mobile\": false}}" >/dev/null
    within 5 "the window is $1 pixels wide" finds_none "innerWidth === $1 ? [] : [innerWidth]"
}
# finds_none CHECK [TEXT]: the check, a call of a function in layout.js or in the file $checks, returns an empty list.
# It gets the text as `text`, and runs after the next frame.
finds_none() {
    local script="await new Promise(requestAnimationFrame); const [text] = arguments; return $1"
    found=$(driver POST "$session/execute/sync" "$(cat tests/support/layout.js "$checks" - <<<"$script" |
        jq -Rs --arg text "${2:-}" '{script: ., args: [$text]}')")
    [ "$found" = "[]" ]
}
# expect_none WHAT CHECK [TEXT]
expect_none() {
    finds_none "$2" "${3:-}" || fail "not so: $1: $(head -n 12 <<<"${found:-the check throws an error}")"
    say "$1"
}

start_driver() {
    # The browser keeps its files below $HOME.
    HOME=$work chromedriver --port=0 >"$work/driver.out" 2>&1 </dev/null &
    load=$!
    within 20 "the browser's driver answers" grep "successfully on port" "$work/driver.out"
    at=127.0.0.1:$(sed -nE 's/.*successfully on port ([0-9]+).*/\1/p' "$work/driver.out")
    # A browser outlives its driver.
    trap 'close_browser || true; cleanup' EXIT
}
# open_browser URL [PREFERENCES [ARGUMENT]]
open_browser() {
    local arguments='["--headless=new", "--no-sandbox", "--disable-gpu", "--window-size=1100,1300"]' none='{}'
    [ -z "${3:-}" ] || arguments=$(jq -c --arg more "$3" '. + [$more]' <<<"$arguments")
    session=/session/$(driver POST /session "{\"capabilities\": {\"alwaysMatch\": {
        \"goog:loggingPrefs\": {\"browser\": \"ALL\"},
        \"goog:chromeOptions\": {\"args\": $arguments, \"prefs\": ${2:-$none}}}}}" | jq -r .sessionId)
    visit "$1"
}
visit() { driver POST "$session/url" "{\"url\": \"$1\"}" >/dev/null; }
close_browser() { driver DELETE "$session" >/dev/null; }
