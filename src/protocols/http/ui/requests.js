// What the parts of the page share for asking their node.
const pause = ms => new Promise(resolve => setTimeout(resolve, ms));

// The answer to a GET that must succeed. A refusal that another try would meet too has `isFinal`.
async function fetched(path, signal) {
  const answer = await fetch(path, { signal });
  if (answer.ok) return answer;
  const why = await answer.json().then(body => body.error, () => `status ${answer.status}`);
  throw Object.assign(new Error(why), { isFinal: answer.status < 500 && answer.status !== 429 });
}

