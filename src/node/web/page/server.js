// Asks the server that the page came from. A login lasts for as long as the browser's tab.

const PATIENCE_MS = 10_000;

/** The server wants a login, or another one. */
export class Unknown extends Error {}

/** The answer of `api/NAME`; throws what the server says against it. */
export async function ask(name, question) {
  const response = await fetch(`api/${name}`, {
    method: question ? "POST" : "GET",
    body: JSON.stringify(question),
    headers: { "brickraft-ticket": sessionStorage.getItem("ticket") ?? "" },
    signal: AbortSignal.timeout(PATIENCE_MS),
  }).catch(() => {
    throw new Error("This server is not responding");
  });
  const answer = await response.json().catch(() => ({ error: `Invalid response (status ${response.status})` }));
  if (response.status === 401) throw new Unknown(answer.error);
  if (answer.error) throw new Error(answer.error);
  return answer;
}

/** Who has logged in; `null`: nobody. */
export const user = () => sessionStorage.getItem("user");

export async function logIn(name, password) {
  const { ticket } = await ask("login", { name, password });
  sessionStorage.setItem("ticket", ticket);
  sessionStorage.setItem("user", name);
}

/** Loads the page anew, so that nothing stays of what the user saw. */
export function forget() {
  sessionStorage.clear();
  location.reload();
}
