// Shows the view that the address names. The stream of events keeps the hidden views up to date too.
function showView() {
  const before = route;
  route = parseLink(location.hash);
  document.body.dataset.view = route.view || "overview";
  for (const part of document.querySelectorAll("[data-views]")) {
    part.classList.toggle("elsewhere", !part.dataset.views.split(" ").includes(document.body.dataset.view));
  }
  for (const link of at("views").children) link.ariaCurrent = link.hash === linkTo(route.view) ? "page" : null;
  if (before.view !== route.view) scrollTo(0, 0);
  showTitle();
  showNodes();
  showTimeline();
  if (route.view === "shards") findShards(textOf(route.find ?? ""), route.trouble);
  if (route.view === "keys") showBrowser();
}

addEventListener("hashchange", showView);

