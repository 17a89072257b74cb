// The last answers of the server that several tabs show.

/**
 * `own` is the answer of `/actors`: the state of the member that serves the page. `members` is that of `/cluster`: what each
 * member says about itself. Both are `null` until the first answer.
 * @type {{ own: any, members: any[] | null }}
 */
export const state = { own: null, members: null };

export const memberName = id => state.own?.members.find(member => member.id === id)?.name || id;

/** The address of another member's page, if it is known. */
export function pageOf({ client_urls }) {
  const url = client_urls?.find(url => /^https?:/.test(url));
  return url && `${url}/dashboard`;
}
