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

start_driver() {
    # The browser keeps its files below $HOME.
    HOME=$work chromedriver --port=0 >"$work/driver.out" 2>&1 </dev/null &
    load=$!
    within 20 "the browser's driver answers" grep "successfully on port" "$work/driver.out"
    at=127.0.0.1:$(sed -nE 's/.*successfully on port ([0-9]+).*/\1/p' "$work/driver.out")
    # A browser outlives its driver.
    trap 'close_browser || true; cleanup' EXIT
}
# open_browser URL [PREFERENCES]
open_browser() {
    local arguments='["--headless=new", "--no-sandbox", "--disable-gpu", "--window-size=1100,1300"]' none='{}'
    session=/session/$(driver POST /session "{\"capabilities\": {\"alwaysMatch\": {
        \"goog:loggingPrefs\": {\"browser\": \"ALL\"},
        \"goog:chromeOptions\": {\"args\": $arguments, \"prefs\": ${2:-$none}}}}}" | jq -r .sessionId)
    driver POST "$session/url" "{\"url\": \"$1\"}" >/dev/null
}
close_browser() { driver DELETE "$session" >/dev/null; }
